"""Lookup counts, and when the kernel's pages may be kept."""

from __future__ import annotations

import math

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from fusefs.mount.kernel import KEPT_READS, KernelView
from metadata.api import ATTR_ACCESS_ACL
from node.wire.types import ROOT_INO
from tests.unit.mount.attrs import attr


def test_an_inode_is_known_until_the_last_reference_goes() -> None:
    view = KernelView()
    for _ in range(3):
        view.looked_up(attr(7))
    assert view.statistics() == {"inodes": 1, "references": 3, "cached": 0}
    assert view.forget([(7, 2)]) == []
    assert view.forget([(7, 1), (8, 1)]) == [7, 8]
    assert view.statistics()["inodes"] == 0


def test_clear_returns_what_was_known() -> None:
    view = KernelView()
    view.looked_up(attr(7))
    view.looked_up(attr(9))
    assert sorted(view.clear()) == [7, 9]
    assert view.clear() == []


def test_pages_are_kept_only_while_the_data_is_the_same() -> None:
    view = KernelView()
    view.looked_up(attr(7, version=1))
    assert not view.opened(7), "whatever the kernel holds, we did not see it being filled"
    assert view.opened(7)
    view.told(attr(7, version=2))
    assert not view.opened(7)
    assert view.opened(7)
    view.looked_up(attr(7, version=2))
    assert view.opened(7)


def test_pages_of_a_version_that_comes_back_are_not_kept() -> None:
    view = KernelView()
    view.looked_up(attr(7, version=1))
    view.opened(7)
    view.told(attr(7, version=2))
    view.told(attr(7, version=1))
    assert not view.opened(7)


def test_a_version_of_the_next_session_may_be_of_other_bytes() -> None:
    view = KernelView()
    view.looked_up(attr(7, version=2))
    view.opened(7)
    view.forget_versions()
    assert not view.plain(attr(7, version=2))
    assert view.told(attr(7, version=2)), "size and mtime are the same: the kernel would keep its pages"
    assert not view.opened(7)
    assert view.opened(7) and not view.told(attr(7, version=2))


def test_a_mode_that_was_changed_between_two_sessions_counts_at_once() -> None:
    view = KernelView()
    view.looked_up(attr(7, version=2))
    view.opened(7)
    view.forget_versions()
    changed = replace(attr(7, version=2), mode=0o100751)
    assert view.takes(changed, 1, math.inf, reads=False), "dropping pages would make the answer void"
    assert view.told(changed) and view.told(changed), "they are still to go"


def test_an_unknown_inode_keeps_nothing() -> None:
    view = KernelView()
    assert not view.opened(7)
    assert not view.opened(7)
    assert not view.told(attr(7))


def test_a_change_that_mtime_hides_is_reported_once() -> None:
    view = KernelView()
    view.looked_up(attr(7, version=1, mtime_ns=50, size=9))
    view.opened(7)
    assert view.told(attr(7, version=2, mtime_ns=50, size=9)), "the kernel compares mtime and size only"
    assert not view.told(attr(7, version=2, mtime_ns=50, size=9))


def test_a_change_that_the_kernel_sees_is_its_own_business() -> None:
    view = KernelView()
    view.looked_up(attr(7, version=1, mtime_ns=50, size=9))
    view.opened(7)
    assert not view.told(attr(7, version=2, mtime_ns=51, size=9))
    view.opened(7)
    assert not view.told(attr(7, version=3, mtime_ns=51, size=8))


def test_a_setattr_reply_hides_every_change_but_of_the_size() -> None:
    view = KernelView()
    view.looked_up(attr(7, version=1, mtime_ns=50, size=9))
    view.opened(7)
    assert view.told(attr(7, version=2, mtime_ns=51, size=9), compared=False)
    view.opened(7)
    assert not view.told(attr(7, version=3, mtime_ns=51, size=8), compared=False)
    view.opened(7)
    assert not view.told(attr(7, version=3, mtime_ns=60, size=8), compared=False), "the data are the same"


@given(st.lists(st.tuples(st.sampled_from("lf"), st.integers(1, 3), st.integers(1, 2))))
def test_counts_are_what_a_multiset_says(steps: list[tuple[str, int, int]]) -> None:
    view = KernelView()
    model: dict[int, int] = {}
    for kind, ino, count in steps:
        if kind == "l":
            view.looked_up(attr(ino))
            model[ino] = model.get(ino, 0) + 1
        else:
            left = model.pop(ino, 0) - count
            if left > 0:
                model[ino] = left
            assert view.forget([(ino, count)]) == ([] if left > 0 else [ino])
    assert view.statistics()["references"] == sum(model.values())
    assert sorted(view.clear()) == sorted(model)


def test_the_oldest_are_asked_for_in_turns() -> None:
    view = KernelView()
    for ino in (ROOT_INO, 5, 6, 7, 8):
        view.looked_up(attr(ino))
    assert view.oldest(3) == [5, 6]
    assert view.oldest(3) == [7, 8], "what the kernel keeps is not asked for again before the others"
    assert view.forget([(5, 1), (7, 1)]) == [5, 7] and len(view) == 3


def test_readers_are_spared_the_mtime_that_their_own_kernel_has_caused() -> None:
    view = KernelView()
    view.looked_up(attr(7, mtime_ns=1))
    assert view.kept_ns(attr(7, mtime_ns=2), since=0) is None, "others can change it"
    assert view.kept_ns(attr(7, mtime_ns=2), since=5) is None, "the kernel has not been told the truth in that time"
    view.told(attr(7, mtime_ns=2))
    for _ in range(3):
        view.grown(7, 10)
        assert [view.kept_ns(attr(7, mtime_ns=3), since=5) for _ in range(KEPT_READS)] == [2] * KEPT_READS
    assert view.kept_ns(attr(7, mtime_ns=3), since=5) is None, "who goes on reading had better believe it for a while"
    view.told(attr(7, mtime_ns=3))
    view.grown(7, 10)
    assert view.kept_ns(attr(7, mtime_ns=4), since=6) is None, "others could change it in between"
    view.told(attr(7, mtime_ns=4))
    assert view.kept_ns(attr(7, mtime_ns=5), since=6) == 4
    view.grown(7, 10, paged=False)
    assert view.kept_ns(attr(7, mtime_ns=5), since=6) is None, "what was written is not in the pages"


def test_no_reader_is_spared_a_size_that_the_kernel_has_not_taken_yet() -> None:
    view = KernelView()
    view.looked_up(attr(7, mtime_ns=1, size=10))
    assert view.kept_ns(attr(7, mtime_ns=2, size=20), since=5) is None
    view.told(attr(7, mtime_ns=2, size=20))
    assert view.kept_ns(attr(7, mtime_ns=3, size=20), since=5) is None, "who was told first still waits for that"
    assert view.sizes(7).extended(20, 0)
    assert view.kept_ns(attr(7, mtime_ns=3, size=20), since=5) == 2


def test_no_change_of_others_hides_behind_one_from_here() -> None:
    """They write without making the file longer than it was made here, and set the time back to what the kernel has."""
    view = KernelView()
    view.looked_up(attr(7, version=1, mtime_ns=1, size=5))
    view.opened(7)
    view.grown(7, 9)
    assert view.told(attr(7, version=3, mtime_ns=1, size=9)), "the kernel finds nothing new by itself"
    view.sizes(7).cut(0)
    view.grown(7, 4)
    assert view.told(attr(7, version=5, mtime_ns=1, size=4))
    view.grown(7, 6)
    assert not view.told(attr(7, version=6, mtime_ns=1, size=6), compared=False), "who writes sets the time, too"


def test_a_version_of_the_next_session_may_be_of_other_lists() -> None:
    view, listed = KernelView(), attr(7, version=2, flags=ATTR_ACCESS_ACL)
    view.looked_up(listed)
    view.forget_versions()
    assert view.acls_lag(listed)


def test_no_reader_is_spared_the_mtime_while_pages_are_in_doubt_or_stale() -> None:
    view = KernelView()
    view.looked_up(attr(7, mtime_ns=1))
    view.opened(7)
    later = attr(7, mtime_ns=2)
    assert [view.kept_ns(later, since=5) for _ in range(2)] == [None, 1]
    view.doubt([7])
    assert view.kept_ns(later, since=5) is None
    assert view.behind(later) and view.kept_ns(later, since=5) is None


def test_pages_are_stale_where_a_change_of_size_has_crossed_a_smaller_one() -> None:
    view = KernelView()
    view.looked_up(attr(7, size=9))
    view.sizes(7).takes(4, math.inf)
    view.resizes(7)
    assert view.stale(7)
