"""Which writes are suspected of having been cleared by the kernel."""

from __future__ import annotations

import mmap

import pytest

from fusefs.mount.clearing import ENDS_MAX, INODES_MAX, Clearings
from fusefs.mount.crossing import QUEUE_S

INO, END, ASKER, WRITER = 5, 950, 7, 8
PAGE = mmap.PAGESIZE
CLEARED = b"x" * END + bytes(PAGE - END) + b"x" * 100


class Told(Clearings):
    """With a clock that is set, and one end."""

    def __init__(self) -> None:
        self.now_s = 0.0
        super().__init__(lambda: self.now_s)
        self.told(INO, END, ASKER)


@pytest.mark.parametrize(
    ("start", "end", "spoilt"),
    [(0, None, True), (END + 1, END + 2, True), (PAGE - 1, None, True), (0, END, False), (PAGE, None, False)],
)
def test_only_the_rest_of_that_page_counts_and_only_once(start: int, end: int | None, spoilt: bool) -> None:
    clearings = Told()
    assert clearings.spoil(INO, start, CLEARED[start:end], WRITER) == spoilt
    assert not clearings.spoil(INO, start, CLEARED[start:end], WRITER)


def test_what_nobody_can_have_cleared_is_believed() -> None:
    clearings = Told()
    clearings.told(INO + 1, PAGE, ASKER)
    assert not clearings.spoil(INO, 0, CLEARED[: PAGE - 1] + b"x", WRITER)
    assert not clearings.spoil(INO, PAGE, bytes(PAGE), WRITER)
    assert not clearings.spoil(INO + 1, 0, bytes(2 * PAGE), WRITER)
    assert not clearings.spoil(INO, 0, CLEARED, ASKER), "it has come back from asking"
    clearings.told(INO, END, WRITER)
    assert clearings.spoil(INO, 0, CLEARED, WRITER), "the other one may not have"


@pytest.mark.parametrize(("locked_s", "spoilt"), [(0.0, True), (2 * QUEUE_S, False)])
def test_it_is_over_soon_unless_pages_were_locked_meanwhile(locked_s: float, spoilt: bool) -> None:
    clearings = Told()
    clearings.now_s = 10.0
    clearings.waited(INO, locked_s)
    assert clearings.spoil(INO, 0, CLEARED, WRITER) == spoilt


def test_the_oldest_are_forgotten() -> None:
    clearings = Told()
    for more in range(1, ENDS_MAX + 1):
        clearings.told(INO, more * PAGE + 1, ASKER)
    assert clearings.impend(INO) and not clearings.spoil(INO, 0, CLEARED, WRITER)
    for more in range(1, INODES_MAX + 1):
        clearings.told(INO + more, END, ASKER)
    assert not clearings.impend(INO)
