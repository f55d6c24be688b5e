"""Attributes of directories that the kernel is told without our being asked: what is promised is taken back."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import closing

import pytest
import trio

from fusefs.mount.arrival import ARRIVAL_S
from fusefs.mount.caching import KernelCache
from fusefs.mount.kernel import MARGIN_S, KernelView
from fusefs.mount.names import Busy
from fusefs.mount.notify import Notifier
from fusefs.mount.wanted import CALL_S, WANTED_S
from metadata.api import Attr

from .attrs import attr
from .test_caching import Kernel, Leased


@pytest.fixture
def leased() -> Leased:
    return Leased()


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Iterator[Kernel]:
    with closing(Kernel(monkeypatch)) as made:
        yield made


class Table:
    """Stands in for the extension; ``answered`` says how long ago it was asked."""

    def __init__(self) -> None:
        self.shown: dict[int, float] = {}
        self.names: dict[int, dict[bytes, int] | None] = {}
        self.answered: dict[int, float] = {}
        self.threads: dict[int, int] = {}
        self.ends: list[int] = []

    def show(self, attr: Attr, unit_bytes: int, left_s: float, names: dict[bytes, int] | None) -> None:
        self.shown[attr.ino] = left_s
        self.names[attr.ino] = names

    def hide(self, ino: int) -> float | None:
        self.shown.pop(ino, None)
        return self.answered.get(ino)

    def take_told(self, ino: int) -> int:
        return self.threads.pop(ino, 0)

    def hide_all(self) -> None:
        self.shown.clear()

    def pass_end(self, ino: int, passed: bool) -> None:
        (self.ends.append if passed else self.ends.remove)(ino)


def made(leased: Leased, table: Table) -> KernelCache:
    return KernelCache(leased, KernelView(), Notifier(None), lambda: leased.now_s, Busy(), shown=table)


async def test_a_listing_that_a_recall_has_met_is_doubted_until_it_is_dropped_again(
    leased: Leased, kernel: Kernel
) -> None:
    """The kernel may have filled it since, with what was sent before. A new lease says nothing of that."""
    table = Table()
    cache = made(leased, table)
    cache.keeps_listing(1)
    await cache.forget([1, 2])
    await cache.forget([1])
    assert table.ends == [1] and cache.listing_overtaken(1) and not cache.recalls_listing(1)
    await cache.drop_listing(1)
    assert not table.ends and cache.recalls_listing(1)
    await cache.forget_all()
    assert table.ends == [1]
    cache.closed_listing(1)
    assert not table.ends and not cache.listing_overtaken(1)


def test_no_longer_than_they_are_leased(leased: Leased, kernel: Kernel) -> None:
    table = Table()
    cache = made(leased, table)
    cache.show(5)
    assert table.shown == {5: pytest.approx(10.0 - MARGIN_S)} and table.names == {5: {b"n": 5}}
    leased.now_s, leased.until_s = 2.0, 12.0
    cache.show(5)
    assert table.shown == {5: pytest.approx(8.0 - MARGIN_S)}, "what was promised before still does"
    leased.now_s = 9.0
    cache.show(5)
    assert table.shown == {5: pytest.approx(3.0 - MARGIN_S)}
    table.shown.clear()
    leased.now_s = 12.0
    cache.show(5)
    leased.attrs = False
    leased.now_s = 0.0
    cache.show(6)
    assert not table.shown


async def test_what_is_promised_is_recalled(leased: Leased, kernel: Kernel, autojump_clock: object) -> None:
    table = Table()
    cache = made(leased, table)
    cache.show(5)
    await cache.forget([5])
    assert kernel.forgot == [5] and not table.shown
    cache.show(5)
    assert not table.shown, "others want it, and would have to wait"
    leased.now_s = WANTED_S
    cache.show(5)
    cache.show(6)
    assert table.shown.keys() == {5, 6}
    await cache.forget_all()
    assert sorted(kernel.forgot) == [5, 5, 6] and not table.shown


async def test_attributes_are_believed_in_a_turn_and_names_are_not(
    leased: Leased, kernel: Kernel, autojump_clock: object
) -> None:
    """Mounts that take turns in a directory have it recalled more often than it stops being wanted."""
    table = Table()
    cache = KernelCache(leased, KernelView(), Notifier(3), lambda: leased.now_s, Busy(), shown=table)
    await cache.forget([5])
    assert not cache.attr_s(attr(5), 9) and cache.made_s(5, b"first", attr(6), new=True) == (0, 0)
    leased.worked_on.add(5)
    cache.show(5, 9)
    assert 5 in table.shown and cache.attr_s(attr(5), 9)
    assert cache.made_s(5, b"fourth", attr(7), new=True) == (leased.until_s - MARGIN_S, 0)
    await cache.ask_again(5)
    cache.show(5, 9)
    assert kernel.forgot == [5] and not table.shown and not cache.attr_s(attr(5)), "a refused rename depends on it"
    leased.now_s = WANTED_S
    assert cache.attr_s(attr(5)) and cache.names.name_s(5, b"fourth", 7)


async def test_all_is_hidden_before_names_are_waited_for(leased: Leased, kernel: Kernel) -> None:
    table = Table()
    cache = made(leased, table)
    cache.show(5)
    cache.names.forget_all = trio.sleep_forever
    with trio.move_on_after(0):
        await cache.forget_all()
    assert not table.shown


async def test_so_is_what_is_recalled(leased: Leased, kernel: Kernel) -> None:
    table = Table()
    cache = made(leased, table)
    cache.show(5)
    cache.names.forget = lambda inos: trio.sleep_forever()
    with trio.move_on_after(0):
        await cache.forget([5])
    assert not table.shown


def test_nothing_is_shown_while_the_kernel_may_have_old_lists(leased: Leased, kernel: Kernel) -> None:
    table = Table()
    cache = made(leased, table)
    cache._view.looked_up(attr(5))
    cache._view.acl_told(5, found=True)
    cache.show(5)
    assert not table.shown


async def test_an_answer_has_to_arrive(leased: Leased, kernel: Kernel, autojump_clock: object) -> None:
    """As one that was given by us: the kernel would take a later one for void."""
    table = Table()
    cache = made(leased, table)
    leased.now_s = 1.0
    cache.show(5)
    began = trio.current_time()
    await cache.forget([5])
    assert trio.current_time() == began
    leased.now_s = 1.0 + WANTED_S
    cache.show(5)
    table.answered[5] = 0.0
    await cache.forget([5])
    assert trio.current_time() - began >= ARRIVAL_S
    leased.now_s = 1.0 + 2 * WANTED_S
    cache.show(5)
    assert not cache.expire([5])


def test_what_changes_is_hidden(leased: Leased, kernel: Kernel) -> None:
    table = Table()
    cache = made(leased, table)
    for ino in (5, 6, 7):
        cache.show(ino)
    cache.changed((5, 6))
    assert table.shown.keys() == {7}
    cache.expire([7])
    assert not table.shown and kernel.forgot == [7]


@pytest.mark.parametrize(
    ("asked", "answered_in_c", "void"),
    [((7,), 7, False), ((7, 7), 0, False), ((8,), 0, True), ((8, 7), 7, True), ((7,), 8, True), ((7,), -1, True)],
)
def test_a_change_makes_void_what_another_thread_may_not_have_looked_at(
    asked: tuple[int, ...], answered_in_c: int, void: bool, leased: Leased, kernel: Kernel
) -> None:
    table = Table()
    cache = made(leased, table)
    for thread in asked:
        cache.attr_s(attr(5), thread)
    table.threads[5] = answered_in_c
    cache.show(5, 7)
    cache.show(5, 7)
    assert kernel.forgot == [5] * void


def test_threads_that_cannot_be_told_apart_count_as_others(leased: Leased, kernel: Kernel) -> None:
    cache = made(leased, Table())
    cache.attr_s(attr(5), 0)
    cache.overtake(5, 0)
    assert kernel.forgot == [5]


def test_the_table() -> None:
    """In a process of its own, because it is one for all."""
    script = """
        import sys, time
        from fusefs.mount.interpose import extension as table
        from tests.unit.mount.attrs import attr

        assert table is not None
        assert table.hide(5) is None
        names = {b"x": 7}
        held = sys.getrefcount(names)
        table.show(attr(5), 4096, 10.0, names)
        assert sys.getrefcount(names) == held + 1
        table.show(attr(5 + 1024), 4096, 10.0, names)
        assert sys.getrefcount(names) == held + 1, "it took the place"
        table.show(attr(5), 4096, 10.0, None)
        assert sys.getrefcount(names) == held, "not all names are known"
        assert table.hide(5) is None, "it was shown, and nobody asked"
        for forget in (lambda: table.hide(5), table.hide_all):
            table.show(attr(5), 4096, 10.0, names)
            forget()
            assert sys.getrefcount(names) == held
        for wrong in (
            (attr(5), 4096, 1.0), (5, 4096, 1.0, None), (attr(5), "x", 1.0, None), (attr(5), 4096, "x", None),
            (attr(5), 4096, 1.0, [b"x"]),
        ):
            try:
                table.show(*wrong)
            except (TypeError, AttributeError):
                continue
            sys.exit(f"{wrong} was taken")
        try:
            table.hide("x")
        except TypeError:
            sys.exit(0)
        sys.exit("a name was taken")
    """
    ended = subprocess.run([sys.executable, "-c", textwrap.dedent(script)], capture_output=True, text=True)
    assert not ended.returncode, ended.stderr


def test_nothing_is_kept_of_what_comes_before_the_next_change_of_a_shared_directory(
    leased: Leased, kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the leader would have to recall that, while another mount waits to see the change."""
    monkeypatch.setattr(leased, "alone", lambda ino: False)
    cache = made(leased, Table())
    for leased.now_s in (1.0, 2.0, 5.0):
        cache.show(5)
        leased.now_s += 0.9
        assert not cache.attr_s(attr(5)) and not cache.names.granted_s(5, 10.0)
    leased.now_s += 2 * CALL_S
    assert cache.attr_s(attr(5)), "who only walks through it is not kept asking"


def test_that_ends_when_the_directory_is_this_mounts_again(
    leased: Leased, kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else what is made there next would count as wanted, too."""
    cache = made(leased, Table())
    with monkeypatch.context() as patch:
        patch.setattr(leased, "alone", lambda ino: False)
        cache.show(5)
    leased.now_s = 1.0
    assert not cache.attr_s(attr(5))
    cache.show(5)
    assert cache.made_s(5, b"n", attr(6), new=True)[0]


def test_the_extension_lets_go_of_names_that_it_shows_no_more() -> None:
    """Nothing hides a directory that was filled and left, and its names count in no budget once they are evicted."""
    script = """
        import sys, time
        from fusefs.mount.interpose import extension as table
        from tests.unit.mount.attrs import attr

        over, valid = {b"x": 7}, {b"y": 8}
        held = sys.getrefcount(over)
        table.show(attr(5), 4096, 0.01, over)
        table.show(attr(6), 4096, 1000.0, valid)
        time.sleep(0.2)
        table.show(attr(7), 4096, 10.0, None)
        assert (sys.getrefcount(over), sys.getrefcount(valid)) == (held, held + 1)
    """
    ended = subprocess.run([sys.executable, "-c", textwrap.dedent(script)], capture_output=True, text=True)
    assert not ended.returncode, ended.stderr
