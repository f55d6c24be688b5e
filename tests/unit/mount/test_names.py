"""What is remembered of names that the kernel was told."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from fusefs.mount.names import COOL_S_MAX, COOL_S_MIN, DIRECTORY_BYTES, NAME_BYTES, Arriving, Busy, Cooling, ToldNames

LIVES_S = {"l": 10.0, "s": 2.0}


@given(st.lists(st.tuples(st.floats(0, 4), st.sampled_from("lsk"), st.integers(1, 3), st.integers(0, 5))))
def test_what_may_be_believed_is_taken(steps: list[tuple[float, str, int, int]]) -> None:
    """A name that was told less than a life ago and not taken since is always among those taken; weight follows."""
    told = ToldNames()
    believed: dict[tuple[int, bytes], float] = {}
    now_s = 0.0
    for pause_s, what, parent, number in steps:
        now_s += pause_s
        name = b"n%d" % number
        if what in LIVES_S:
            told.tell(parent, [(name, 0)], now_s, LIVES_S[what])
            believed[parent, name] = now_s + LIVES_S[what]
            continue
        taken = told.take([parent], now_s).get(parent, [])
        assert len(set(taken)) == len(taken)
        for (directory, child), until_s in list(believed.items()):
            if directory == parent:
                assert child in taken or now_s >= until_s
                del believed[directory, child]
    told.take_all(now_s)
    assert len(told) == told.weight(now_s) == 0


@given(st.lists(st.tuples(st.floats(0, 4), st.sampled_from("lskd"), st.integers(1, 3), st.integers(0, 3))))
def test_names_are_taken_by_what_they_mean(steps: list[tuple[float, str, int, int]]) -> None:
    """The same for those that were last told to mean an inode, whatever directories they are in."""
    told = ToldNames()
    believed: dict[tuple[int, bytes], tuple[int, float]] = {}
    now_s = 0.0
    for pause_s, what, ino, number in steps:
        now_s += pause_s
        place = number // 2, b"n%d" % number
        if what in LIVES_S:
            told.tell(place[0], [(place[1], ino)], now_s, LIVES_S[what])
            believed[place] = ino, now_s + LIVES_S[what]
            assert told.means(*place) == ino and told.told(*place, now_s)
            continue
        if what == "d":
            told.take([place[0]], now_s)
            believed = {known: of for known, of in believed.items() if known[0] != place[0]}
            continue
        taken = {(parent, name) for parent, names in told.take_of([ino], now_s).items() for name in names}
        for known, (meant, until_s) in list(believed.items()):
            if meant == ino:
                assert known in taken or now_s >= until_s
                del believed[known]
        believed = {known: of for known, of in believed.items() if known not in taken}
        assert not told.named(ino, now_s)
    told.take_all(now_s)
    assert len(told) == told.weight(now_s) == 0


def test_all_names_of_an_inode_are_taken() -> None:
    told = ToldNames()
    for parent in (1, 2):
        told.tell(parent, [(b"a", 5), (b"b", 6)], 0.0, 10.0)
    assert told.take_of([5], 1.0) == {1: {b"a": 5}, 2: {b"a": 5}}


def test_names_end_by_themselves_and_short_lived_ones_first() -> None:
    told = ToldNames()
    told.tell(1, [(b"a", 5), (b"b", 6)], 0.0, 10.0)
    told.tell(1, [(b"c", 7)], 1.0, 2.0)
    short, long = [DIRECTORY_BYTES + count * (NAME_BYTES + 1) for count in (1, 2)]
    assert [told.weight(now_s) for now_s in (2.9, 3.0, 9.9, 10.0)] == [long + short, long, long, 0]


def test_a_directory_cools_for_longer_each_time() -> None:
    cooling = Cooling()
    assert cooling.allows(1, 0.0)
    now_s, span_s = 0.0, COOL_S_MIN
    for _ in range(10):
        cooling.cool(1, now_s)
        assert not cooling.allows(1, now_s + span_s - 0.1)
        now_s += span_s
        assert cooling.allows(1, now_s)
        span_s = min(2 * span_s, COOL_S_MAX)
    cooling.cool(1, now_s + 3 * COOL_S_MAX)
    assert cooling.allows(1, now_s + 3 * COOL_S_MAX + COOL_S_MIN), "long ago does not count"


def test_busy_counts() -> None:
    busy = Busy()
    busy.enter(1)
    busy.enter(1)
    busy.leave(1)
    assert busy.any_of([2, 1]) and not busy.any_of([2])
    busy.leave(1)
    assert not busy.any_of([1])


def test_a_reply_has_arrived_when_its_thread_goes_on() -> None:
    arriving = Arriving(0.05)
    arriving.sent(7, 1, 0.0)
    arriving.sent(8, 2, 0.0)
    assert arriving.left_s([1], 0.01) > 0.03 and not arriving.left_s([3], 0.01)
    arriving.proven(7)
    assert not arriving.left_s([1], 0.01) and arriving.left_s([1, 2], 0.01)
    assert arriving.left_s([2], 0.06) <= 0
    arriving.sent(0, 1, 1.0)
    arriving.proven(0)
    assert arriving.left_s([1], 1.0) > 0, "a thread without a number proves nothing"


def test_a_stream_of_replies_to_threads_without_numbers_is_seldom_gone_through() -> None:
    """As from another pid namespace: 20,000 a second."""
    arriving, passes = Arriving(0.05), 0
    for number in range(5000):
        before = arriving._sent
        arriving.sent(0, number, number / 20_000)
        passes += arriving._sent is not before
    assert passes < 20 and len(arriving._sent) < 3000
    assert arriving.left_s([4010], 0.25) > 0, "none is forgotten early"
