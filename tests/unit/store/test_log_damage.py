"""One flipped bit anywhere in a log: never a wrong entry, never silence about a lost one."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from metadata.raft.messages import ConfState, Entry, HardState, SnapshotMeta
from metadata.store.log import LogStore, reconcile
from metadata.store.record import FILE_HEADER_BYTES, RecordKind, encode_file_header
from metadata.store.replay import Damaged, replay
from metadata.store.scan import read_base, segment_numbers, segment_path
from node.wire.errors import Code, FsError
from tests.sim.disk import FaultDisk, FaultFile

CLUSTER = bytes(range(16))
CONF = ConfState(voters=(1, 2, 3))


def reopen(disk: FaultDisk, *, sole_voter: bool = True) -> LogStore:
    return LogStore.open(disk, "/log", cluster_id=CLUSTER, sole_voter=sole_voter, segment_bytes=3000, cache_bytes=0)


def written(seed: int) -> tuple[FaultDisk, list[list[Entry]], HardState]:
    """Return a disk with a log of several segments, the states it went through, and the last hard state."""
    random = Random(seed)
    disk = FaultDisk()
    LogStore.create(disk, "/log", cluster_id=CLUSTER, conf=CONF)
    log = reopen(disk)
    states: list[list[Entry]] = [[]]
    for _ in range(random.randrange(3, 25)):
        term = log.initial_state()[0].term + random.choice((0, 1)) or 1
        first = log.last_index() + 1 - (random.choice((0, 0, 2)) if term > log.initial_state()[0].term else 0)
        first = max(first, log.first_index())
        batch = [Entry(first + i, term, 0, random.randbytes(random.choice((5, 60, 700)))) for i in range(3)]
        log.append(HardState(term, 1, 0), batch)
        states.append([entry for entry in states[-1] if entry.index < first] + batch)
        if random.random() < 0.7:
            log.sync()
        if random.random() < 0.1:
            log.close()
            log = reopen(disk)
    log.sync()
    hard = log.initial_state()[0]
    if random.random() < 0.5:
        log.close()
    return disk, states, hard


@given(st.integers(0, 1 << 32))
@settings(max_examples=200, deadline=None)
def test_a_flipped_bit_never_changes_or_silently_drops_what_was_durable(seed: int) -> None:
    disk, states, hard = written(seed)
    random = Random(seed + 1)
    path = segment_path("/log", random.choice(segment_numbers(disk, "/log")))
    content = disk.read(path).rstrip(b"\0")
    newest = path == segment_path("/log", segment_numbers(disk, "/log")[-1])
    disk.flip(path, random.randrange(len(content)), random.randrange(8))
    try:
        log = reopen(disk)
    except Damaged as damage:
        assert damage.file == path
        log = reopen(disk, sole_voter=False)
        found = log.entries(1, log.last_index() + 1, 1 << 40) if log.last_index() else []
        assert found in states  # a state that it once was in
        assert log.damaged
        assert log.initial_state()[0].term <= hard.term + 1
        assert newest or log.initial_state()[0] == HardState(hard.term + 1, 0, 0)
        assert damage.first_lost_index > len(found)
        return
    found = log.entries(1, log.last_index() + 1, 1 << 40) if log.last_index() else []
    # Not noticed: nothing was lost, or it was the last record and looks like a torn write.
    assert found == states[-1] or newest and found == states[-2]


@given(st.integers(0, 1 << 32))
@settings(max_examples=60, deadline=None)
def test_loss_stays_marked_until_it_is_made_good(seed: int) -> None:
    disk, states, hard = written(seed)
    random = Random(seed + 1)
    older = segment_numbers(disk, "/log")[:-1]
    assume(older)
    path = segment_path("/log", random.choice(older))
    for offset in range(random.randrange(64, len(disk.read(path))), len(disk.read(path)), 97):
        disk.flip(path, offset)
    log = reopen(disk, sole_voter=False)
    if log.damage is None:
        return
    assert log.damaged
    hard = HardState(hard.term + 1, 0)  # newer than every leader that knew this log
    assert log.initial_state()[0] == hard
    last = states[-1][-1]
    for _ in range(3):
        log.append(HardState(hard.term, hard.vote), [])
        log.sync()
        disk.crash(random)
        log = reopen(disk)
        assert log.damage is None and log.damaged
    kept = log.entries(1, log.last_index() + 1, 1 << 40) if log.last_index() else []
    for entry in states[-1]:
        if entry not in kept:
            assert is_damaged(log)
            log.append(None, [entry])
            log.sync()
    assert log.last_index() == last.index and not is_damaged(log)
    disk.crash(random)
    log = reopen(disk)
    assert not log.damaged and log.entries(1, last.index + 1, 1 << 40) == states[-1]


def is_damaged(log: LogStore) -> bool:
    return log.damaged


def test_a_missing_segment_is_loss() -> None:
    disk, states, hard = next(it for it in map(written, range(100)) if len(segment_numbers(it[0], "/log")) > 4)
    numbers = segment_numbers(disk, "/log")
    disk.remove(segment_path("/log", numbers[-3]))
    with pytest.raises(Damaged):
        reopen(disk)
    log = reopen(disk, sole_voter=False)
    assert log.damaged and log.initial_state()[0].term == hard.term + 1


def two_lives() -> FaultDisk:
    """A log with a segment of each life; in the second one it has voted in a newer term."""
    disk = FaultDisk()
    LogStore.create(disk, "/log", cluster_id=CLUSTER, conf=CONF)
    for life in (1, 2):
        log = reopen(disk)
        for _ in range(5):
            log.append(HardState(life, 1), [Entry(log.last_index() + 1, life, 0, b"x" * 100)])
            log.sync()
        log.close()
    return disk


@pytest.mark.parametrize("sole_voter", [True, False])
@pytest.mark.parametrize("kept", [None, 0, 40, 100, 300, 1000, 2000])
def test_a_log_knows_how_far_it_went(sole_voter: bool, kept: int | None) -> None:
    """The newest segment is gone, or cut: what came before it is a whole log, of a member that has forgotten votes."""
    disk = two_lives()
    path = segment_path("/log", segment_numbers(disk, "/log")[-1])
    if kept is None:
        disk.remove(path)
    else:
        disk.cut(path, kept)
    with pytest.raises(Damaged) as caught:
        reopen(disk, sole_voter=sole_voter)
    assert caught.value.file == path and 6 <= caught.value.first_lost_index <= 11
    if kept is None:
        disk.remove("/log/newest")  # somebody wants to go on without
        assert reopen(disk).last_index() == 5


@pytest.mark.parametrize("kept", [2_000_000, 3_000_000])
def test_a_log_knows_how_far_it_has_grown(kept: int) -> None:
    """The newest segment is cut far behind its beginning, where it looks like the end of a write."""
    disk = FaultDisk()
    LogStore.create(disk, "/log", cluster_id=CLUSTER, conf=CONF)
    log = LogStore.open(disk, "/log", cluster_id=CLUSTER, sole_voter=False)
    for index in range(1, 6):
        log.append(HardState(1, 1), [Entry(index, 1, 0, b"x" * 700_000)])
        log.sync()
    disk.crash(Random(kept))
    disk.cut(segment_path("/log", segment_numbers(disk, "/log")[-1]), kept)
    with pytest.raises(Damaged):
        LogStore.open(disk, "/log", cluster_id=CLUSTER, sole_voter=False)


def test_a_newest_segment_of_rubbish_is_loss() -> None:
    disk = two_lives()
    disk.remove("/log/newest")  # an older release has written this log
    path = segment_path("/log", segment_numbers(disk, "/log")[-1])
    disk.write(path, b"?" * len(disk.read(path)))
    with pytest.raises(Damaged, match="lost from entry 6 on"):
        reopen(disk, sole_voter=False)


def test_the_state_of_the_only_member_tells_that_the_log_has_lost_its_end() -> None:
    disk = two_lives()
    with pytest.raises(FsError, match="ends at 10, the state at 12") as caught:
        reconcile(reopen(disk), SnapshotMeta(12, 2, ConfState((1,))), own=1)
    assert caught.value.code == Code.STATE_DAMAGED
    reconcile(reopen(disk), SnapshotMeta(12, 2, ConfState((1,))), own=2)  # a newcomer has it from member 1


def test_a_damaged_log_of_the_only_member_begins_anew_only_behind_all_that_it_has_lost() -> None:
    disk = two_lives()
    first = segment_path("/log", segment_numbers(disk, "/log")[-2])
    disk.write(first, disk.read(first).replace(b"x" * 100, b"y" * 100))
    log = reopen(disk, sole_voter=False)
    with pytest.raises(FsError, match="lost its end"):
        reconcile(log, SnapshotMeta(9, 2, ConfState((1,))), own=1)
    reconcile(log, SnapshotMeta(10, 2, ConfState((1,))), own=1)
    assert not log.damaged and log.first_index() == 11


@pytest.mark.parametrize("count", [0, 3])
def test_a_segment_of_another_history_is_loss(count: int) -> None:
    """Each is legible, and the older one as long as the newer one says. But it ends with other entries."""
    disks = FaultDisk(), FaultDisk()
    for term, disk in enumerate(disks, 1):
        LogStore.create(disk, "/log", cluster_id=CLUSTER, conf=CONF)
        for first, last in (1, 3), (4, 3 + count):
            log = reopen(disk)
            log.append(HardState(term, 1), [Entry(index, term, 0, b"x") for index in range(first, last + 1)])
            log.close()
    older = segment_path("/log", segment_numbers(disks[0], "/log")[-2])
    disks[1].write(older, disks[0].read(older))
    with pytest.raises(Damaged):
        reopen(disks[1])
    assert reopen(disks[1], sole_voter=False).lost == (2, 3 + count)


@pytest.mark.parametrize("seed", range(5))
def test_what_a_member_without_its_state_lets_go_of_does_not_come_back(seed: int) -> None:
    """Else it would vote as if it still had what it has acknowledged."""
    disk, _, hard = written(seed)
    reopen(disk, sole_voter=False).lose_all()
    disk.crash(Random(seed))
    again = reopen(disk, sole_voter=False)
    assert again.damaged and again.last_index() == 0 and again.initial_state()[0].term > hard.term


def test_damage_that_appears_while_running_is_an_error_not_an_entry() -> None:
    disk, states, _ = written(3)
    log = reopen(disk)
    path = segment_path("/log", segment_numbers(disk, "/log")[-2])
    for offset in range(400, len(disk.read(path)), 50):
        disk.flip(path, offset)
    with pytest.raises(Damaged) as caught:
        log.entries(1, log.last_index() + 1, 1 << 40)
    assert caught.value.file == path and caught.value.code == Code.STATE_DAMAGED


@pytest.mark.parametrize("which", [-1, -2])
def test_what_cannot_be_read_is_not_given_up(which: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is no torn tail, and perhaps no loss: a disk that several members share may fail them all, for a moment."""
    disk = two_lives()
    path = segment_path("/log", segment_numbers(disk, "/log")[which])
    bad, operations, pread = disk.read(path).rindex(b"x" * 100), disk.operations, FaultFile.pread

    def failing(file: FaultFile, length: int, offset: int) -> bytes:
        if file._path == path and offset <= bad < offset + length:
            raise FsError(Code.IO, f"{path}: injected")
        return pread(file, length, offset)

    with monkeypatch.context() as patch, pytest.raises(FsError) as caught:
        patch.setattr(FaultFile, "pread", failing)
        reopen(disk, sole_voter=False)
    assert caught.value.code == Code.IO and disk.operations == operations + 1  # the sync of the directory
    log = reopen(disk)
    assert log.last_index() == 10 and not log.damaged


def test_a_log_of_another_cluster_is_refused() -> None:
    disk, _, _ = written(1)
    with pytest.raises(FsError) as caught:
        LogStore.open(disk, "/log", cluster_id=bytes(16), sole_voter=False)
    assert caught.value.code == Code.FOREIGN_CLUSTER


def test_a_log_of_a_newer_release_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    disk, _, _ = written(1)
    number = segment_numbers(disk, "/log")[-1]
    path = segment_path("/log", number)
    with monkeypatch.context() as patch:
        patch.setattr("metadata.store.record.FORMAT_VERSION", 9)
        header = encode_file_header(number, CLUSTER)
    disk.write(path, header + disk.read(path)[len(header):])
    with pytest.raises(FsError) as caught:
        reopen(disk)
    assert caught.value.code == Code.UNSUPPORTED_VERSION
    assert caught.value.detail == f"{path}: log format 9; this release reads up to 1"


def test_no_log_is_not_an_empty_log() -> None:
    disk = FaultDisk()
    for _ in range(2):
        with pytest.raises(FsError) as caught:
            reopen(disk)
        assert caught.value.code == Code.NOT_FOUND
        disk.make_directory("/log")
    LogStore.create(disk, "/log", cluster_id=CLUSTER)
    with pytest.raises(FsError) as caught:
        LogStore.create(disk, "/log", cluster_id=CLUSTER)
    assert caught.value.code == Code.EXISTS


def test_a_large_append_is_split_and_kept_whole() -> None:
    disk = FaultDisk()
    LogStore.create(disk, "/log", cluster_id=CLUSTER)
    log = LogStore.open(disk, "/log", cluster_id=CLUSTER, sole_voter=True, cache_bytes=0)
    batch = [Entry(1 + i, 1, 0, bytes([i]) * 700_000) for i in range(5)]
    log.append(HardState(1, 1, 5), batch)
    log.sync()
    assert log.statistics()["batches"] == 5
    disk.crash(Random(0))
    log = LogStore.open(disk, "/log", cluster_id=CLUSTER, sole_voter=True, cache_bytes=0)
    assert log.entries(1, 6, 1 << 40) == batch and log.entries(2, 6, 0) == batch[1:2]
    assert log.initial_state()[0].commit == 5


def test_a_committed_entry_is_never_replaced() -> None:
    disk = FaultDisk()
    LogStore.create(disk, "/log", cluster_id=CLUSTER)
    log = reopen(disk)
    log.append(HardState(1, 1), [Entry(i, 1) for i in range(1, 5)])
    log.append(HardState(1, 1, 3), [])
    with pytest.raises(AssertionError, match="committed"):
        log.append(HardState(2, 1, 3), [Entry(3, 2)])
    with pytest.raises(AssertionError, match="gap"):
        log.append(None, [Entry(6, 1)])
    log.compact(SnapshotMeta(3, 1, CONF), trailing=0)
    log.append(None, [Entry(2, 1), Entry(3, 1), Entry(4, 1)])  # a late duplicate: only the new part counts
    assert (log.first_index(), log.last_index()) == (4, 4)


def test_a_flipped_bit_in_the_last_write_is_told_from_a_torn_one() -> None:
    """Several records in one write, no later record to vouch for them: every sector arrived, so it was not torn."""
    disk = FaultDisk()
    LogStore.create(disk, "/log", cluster_id=CLUSTER)
    log = reopen(disk)
    for index in range(1, 6):
        log.append(None, [Entry(index, 1, 0, b"x" * 600)])
    log.sync()
    path = segment_path("/log", segment_numbers(disk, "/log")[-1])
    content = disk.read(path)
    at = content.index(b"x" * 600, content.index(b"x" * 600) + 600) + 300
    disk.flip(path, at)
    with pytest.raises(Damaged) as caught:
        reopen(disk)
    assert caught.value.first_lost_index == 2
    disk.flip(path, at)
    start = (at // 512) * 512
    disk.write(path, content[:start] + bytes(512) + content[start + 512:])  # this sector never arrived
    assert reopen(disk).last_index() == 1


def test_what_a_segment_was_published_with_cannot_be_torn() -> None:
    """The repeated tail was durable before its segment had a name, though no record behind it says so."""
    disk = FaultDisk()
    LogStore.create(disk, "/log", cluster_id=CLUSTER)
    log = reopen(disk)
    log.append(HardState(1, 1), [Entry(1, 1, 0, b"x" * 600)])
    log.sync()
    log = reopen(disk)  # nobody vouches for the record, so the next segment repeats it
    path = segment_path("/log", segment_numbers(disk, "/log")[-1])
    disk.flip(path, disk.read(path).index(b"x" * 600))
    with pytest.raises(Damaged):
        reopen(disk)


def test_the_mark_of_loss_reaches_the_end_of_what_was_published() -> None:
    disk = FaultDisk()
    LogStore.create(disk, "/log", cluster_id=CLUSTER)
    log = reopen(disk)
    log.append(HardState(1, 1), [Entry(1, 1, 0, b"x" * 600)])
    log.append(None, [Entry(2, 1, 0, b"y" * 600)])
    log.sync()
    reopen(disk)
    path = segment_path("/log", segment_numbers(disk, "/log")[-1])
    disk.flip(path, disk.read(path).index(b"y" * 600))
    log = reopen(disk, sole_voter=False)
    for index in (1, 2):
        assert is_damaged(log)
        log.append(None, [Entry(index, 1)])
        log.sync()
    assert not is_damaged(log)


def test_a_commit_index_that_counts_torn_entries_is_cut_with_them() -> None:
    disk = FaultDisk()
    LogStore.create(disk, "/log", cluster_id=CLUSTER)
    log = LogStore.open(disk, "/log", cluster_id=CLUSTER, sole_voter=True)
    log.append(HardState(1, 1, 2), [Entry(1, 1, 0, b"x" * 700_000), Entry(2, 1, 0, b"y" * 700_000)])
    log.sync()
    path = segment_path("/log", segment_numbers(disk, "/log")[-1])
    content = disk.read(path)
    kept = content[: content.index(b"y" * 1000)]
    disk.write(path, kept + bytes(len(content) - len(kept)))  # the rest never arrived
    log = reopen(disk)
    assert log.last_index() == 1 and log.initial_state()[0] == HardState(1, 1, 1)


def test_a_lost_base_does_not_resurrect_what_was_cut_before_it() -> None:
    disk = FaultDisk()
    LogStore.create(disk, "/log", cluster_id=CLUSTER)
    log = reopen(disk)
    log.append(HardState(1, 1), [Entry(1, 1)])
    log.sync()
    log.append(None, [Entry(2, 1)])
    log.sync()
    log.append(None, [Entry(3, 1)])  # never synced; the next life puts another entry there
    log._writer.flush()
    before = segment_numbers(disk, "/log")[-1]
    disk.write(segment_path("/log", before), disk.read(segment_path("/log", before)))
    log = reopen(disk)
    log.append(HardState(2, 1), [Entry(3, 2)])
    log.close()
    path = segment_path("/log", segment_numbers(disk, "/log")[-2])
    for offset in range(64, 400, 40):
        disk.flip(path, offset)
    log = reopen(disk, sole_voter=False)
    assert log.damaged and log.last_index() <= 2
    for seed in range(10):
        disk.crash(Random(seed))
        log = reopen(disk)
        assert log.damaged and log.last_index() <= 2


def test_no_flipped_bit_makes_a_member_forget_that_it_let_go_of_everything() -> None:
    for offset in range(64, 400, 8):
        disk = two_lives()
        log = reopen(disk, sole_voter=False)
        log.lose_all()
        log.append(HardState(4, 2), [])
        log.close()
        disk.flip(segment_path("/log", segment_numbers(disk, "/log")[-1]), offset)
        log = reopen(disk, sole_voter=False)
        assert max(log.lost, (log.term(log.last_index()), log.last_index())) == (2, 10), offset


def lose_newest_base(disk: FaultDisk) -> None:
    """Both copies, and nothing behind them."""
    number = segment_numbers(disk, "/log")[-1]
    path = segment_path("/log", number)
    content = disk.read(path)
    base = read_base(memoryview(content), number)
    assert base is not None
    disk.write(path, content[:FILE_HEADER_BYTES].ljust(base.end, b"\0") + content[base.end :])


@pytest.mark.parametrize("fetched", [0, 2])
def test_a_loss_is_not_forgotten_with_the_base_that_tells_of_it(fetched: int) -> None:
    """What is left looks like a log that never went further, and the member would elect somebody who lacks the rest."""
    disk = two_lives()
    path = segment_path("/log", segment_numbers(disk, "/log")[-1])
    disk.flip(path, disk.read(path).index(b"x" * 100))
    log = reopen(disk, sole_voter=False)
    assert (log.last_index(), log.lost) == (5, (2, 10))
    log.append(HardState(3, 2), [Entry(6 + i, 2, 0, b"x" * 100) for i in range(fetched)])
    log.close()
    lose_newest_base(disk)
    with pytest.raises(Damaged) as caught:
        reopen(disk, sole_voter=False)
    assert caught.value.last == (0, 0)


def test_what_a_segment_was_published_with_is_not_forgotten_with_its_base() -> None:
    disk = two_lives()
    log = reopen(disk)
    for index in (11, 12, 13):
        log.append(None, [Entry(index, 2, 0, b"%d" % index * 50)])
        if index == 11:
            log.sync()
    log.sync()
    reopen(disk)  # nobody vouches for the last two, so the next segment repeats them
    path = segment_path("/log", segment_numbers(disk, "/log")[-1])
    disk.flip(path, disk.read(path).index(b"13" * 50))
    lose_newest_base(disk)
    with pytest.raises(Damaged) as caught:
        reopen(disk, sole_voter=False)
    assert caught.value.last == (0, 0)


def test_a_log_with_an_entry_of_its_term_does_without_its_newest_base() -> None:
    disk = two_lives()
    lose_newest_base(disk)
    assert reopen(disk, sole_voter=False).lost == (2, 10)


def test_an_older_segment_that_was_cut_short_has_no_tail() -> None:
    """Else all that follows is repeated as one, with its bases, which tell the next start of an earlier end."""
    disk = two_lives()
    log = reopen(disk)
    log.append(HardState(3, 1), [Entry(1, 3)])  # nothing older is needed
    log.close()
    older = segment_numbers(disk, "/log")[-2]
    disk.cut(segment_path("/log", older), 275)
    found = replay(disk, "/log", CLUSTER)
    assert found.damage is None and all(record.kind != RecordKind.BASE for record in found.tail)
