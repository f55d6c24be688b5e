"""Which directories are listed ahead of look-ups."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from fusefs.mount.statahead import (
    BELIEVED_S_MIN, ENTRIES_COST, LEFT_MIN, LOOKUPS_MIN, NAMES_MAX, WATCHED_MAX, WITHIN_S, Lister, Statahead,
)

INO = 5


class Watched:
    """Directories of so many names each; ``known``: all of them."""

    def __init__(self, entries: int) -> None:
        self.known = True
        self.now_s = 0.0
        self.wished: list[int] = []
        names = dict.fromkeys(range(entries))
        leased = SimpleNamespace(directory=lambda ino: (None, names if self.known else None))
        self.statahead = Statahead(leased, self._wish, lambda: self.now_s)

    def _wish(self, ino: int) -> bool:
        self.wished.append(ino)
        return True

    def look_up(self, count: int, parent: int = INO, name_s: float = 9.0) -> list[int]:
        for _ in range(count):
            self.statahead.looked_up(parent, name_s)
        return self.wished


@pytest.mark.parametrize("entries", [40, 1000, 16_000])
def test_the_larger_a_directory_the_more_look_ups_it_takes_and_it_is_listed_once(entries: int) -> None:
    watched = Watched(entries)
    assert not watched.look_up(LOOKUPS_MIN + entries // ENTRIES_COST - 1)
    assert watched.look_up(1) == [INO]
    assert watched.look_up(entries) == [INO]
    assert watched.statahead.statistics() == {"listings": 1}


def test_not_where_few_names_are_left() -> None:
    assert not Watched(LEFT_MIN).look_up(100)


def test_not_where_there_are_too_many() -> None:
    assert not Watched(NAMES_MAX + 1).look_up(NAMES_MAX)


def test_not_before_all_is_known() -> None:
    watched = Watched(100)
    watched.known = False
    assert not watched.look_up(50)
    watched.known = True
    assert watched.look_up(LOOKUPS_MIN) == [INO]


def test_not_where_the_kernel_would_not_keep_it() -> None:
    assert not Watched(100).look_up(100, name_s=BELIEVED_S_MIN / 2)


def test_look_ups_now_and_then_do_not_add_up_but_each_run_of_them_counts() -> None:
    watched = Watched(100)
    for count in [LOOKUPS_MIN] * 20 + [50] * 2:
        watched.look_up(count)
        watched.now_s += 2 * WITHIN_S
    assert watched.wished == [INO, INO]


def test_few_directories_are_remembered() -> None:
    watched = Watched(100)
    watched.look_up(LOOKUPS_MIN + 100 // ENTRIES_COST - 1)
    for other in range(WATCHED_MAX):
        watched.look_up(1, INO + 1 + other)
    assert not watched.look_up(1)


def test_the_lister_is_not_suspended_with_the_group_of_who_has_mounted() -> None:
    """The mount leaves that group only later. Ctrl-Z there would stop the lister alone, which nothing makes up for."""
    lister = Lister("/nowhere", "0:0")
    try:
        assert os.getpgid(lister.pid) != os.getpgrp()
    finally:
        lister.end()
