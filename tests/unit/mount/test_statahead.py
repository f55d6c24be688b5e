"""Which directories are listed ahead of look-ups."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from fusefs.mount.statahead import BELIEVED_S_MIN, ENTRIES_COST, LEFT_MIN, LOOKUPS_MIN, WATCHED_MAX, WITHIN_S, Statahead
from fusefs.mount.whereabouts import Whereabouts
from node.wire.types import ROOT_INO
from tests.unit.mount.attrs import attr

INO = 5
PATH = b"a/b/."


class Watched:
    """Directories of so many names each; ``known``: all of them."""

    def __init__(self, entries: int) -> None:
        self.known = True
        self.now_s = 0.0
        self.wished: list[bytes] = []
        names = dict.fromkeys(range(entries))
        leased = SimpleNamespace(directory=lambda ino: (None, names if self.known else None))
        self.whereabouts = Whereabouts()
        self.tell(ROOT_INO, b"a", INO - 1)
        self.tell(INO - 1, b"b", INO)
        self.statahead = Statahead(leased, self.whereabouts, self._wish, lambda: self.now_s)

    def tell(self, parent: int, name: bytes, ino: int) -> None:
        self.whereabouts.told(parent, name, attr(ino, mode=0o40755))

    def _wish(self, path: bytes) -> bool:
        self.wished.append(path)
        return True

    def look_up(self, count: int, parent: int = INO, name_s: float = 9.0) -> list[bytes]:
        for _ in range(count):
            self.statahead.looked_up(parent, name_s)
        return self.wished


@pytest.mark.parametrize("entries", [40, 1000, 16_000])
def test_the_larger_a_directory_the_more_look_ups_it_takes_and_it_is_listed_once(entries: int) -> None:
    watched = Watched(entries)
    assert not watched.look_up(LOOKUPS_MIN + entries // ENTRIES_COST - 1)
    assert watched.look_up(1) == [PATH]
    assert watched.look_up(entries) == [PATH]
    assert watched.statahead.statistics() == {"listings": 1}


def test_not_where_few_names_are_left() -> None:
    assert not Watched(LEFT_MIN).look_up(100)


def test_not_before_all_is_known() -> None:
    watched = Watched(100)
    watched.known = False
    assert not watched.look_up(50)
    watched.known = True
    assert watched.look_up(LOOKUPS_MIN) == [PATH]


def test_not_where_no_way_leads_there() -> None:
    forgotten, circular = Watched(100), Watched(100)
    forgotten.whereabouts.forget(INO - 1)
    circular.tell(INO, b"c", INO - 1)
    assert not forgotten.look_up(50) and not circular.look_up(50)
    assert circular.look_up(50, ROOT_INO) == [b"."]


def test_not_where_the_kernel_would_not_keep_it() -> None:
    assert not Watched(100).look_up(100, name_s=BELIEVED_S_MIN / 2)


def test_look_ups_now_and_then_do_not_add_up_but_each_run_of_them_counts() -> None:
    watched = Watched(100)
    for count in [LOOKUPS_MIN] * 20 + [50] * 2:
        watched.look_up(count)
        watched.now_s += 2 * WITHIN_S
    assert watched.wished == [PATH, PATH]


def test_few_directories_are_remembered() -> None:
    watched = Watched(100)
    watched.look_up(LOOKUPS_MIN + 100 // ENTRIES_COST - 1)
    for other in range(WATCHED_MAX):
        watched.look_up(1, INO + 1 + other)
    assert not watched.look_up(1)
