"""The leader's view of chunk servers: liveness, capacity, and when the table changes."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from metadata.api import ServerRecord, VolumeStat
from metadata.balance import ideal
from metadata.placement import Table
from metadata.server.fleet import Fleet
from node.wire.limits import SERVER_SILENT_S, TABLE_ITEMS_MAX, TABLE_SETTLE_S
from storage.api import ServerStatus

GIB = 1 << 30


def record(server: int, state: str = "serving", weight: float = 1.0) -> ServerRecord:
    return ServerRecord(server, b"%016d" % server, f"s{server}", f"ipc://s{server}", "", "", weight, GIB, state)


def status(server: int, *, used: int = 0, state: str = "serving") -> ServerStatus:
    return ServerStatus(server, b"%016d" % server, f"ipc://s{server}", used, GIB, 0, state)


def fleet(*heard: int, replicas: int = 1, expected: int = 0) -> Fleet:
    made = Fleet(0.0, replicas=replicas, expected=expected)
    for server in heard:
        made.heard(server, status(server), 0.0)
    return made


def apply(made: Fleet, servers: list[ServerRecord], table: Table, *, now_s: float = 100.0) -> Table:
    """Apply changes until none is due."""
    rows = dict(enumerate(table))
    while (change := made.table_change(servers, tuple(rows.values()), 1, now_s)) is not None:
        assert len(change.items) <= TABLE_ITEMS_MAX
        assert bool(change.groups) == (not rows)
        rows = rows or {group: () for group in range(change.groups)}
        rows.update({item.group: item.servers for item in change.items})
    return tuple(rows.values())


def test_a_server_is_unreached_until_it_answers_or_has_been_away() -> None:
    made = fleet(1, 2, 3, 4, 5)
    for server in range(1, 7):
        made.asked(server, answered=False)
    made.asked(2, answered=True)
    made.forget(3)
    for server in (1, 2, 3, 4):
        made.heard(server, status(server), SERVER_SILENT_S, first=server == 4)
    assert made.unreached() == [1, 5]
    made.lapse(SERVER_SILENT_S + 0.1)
    assert made.unreached() == [1]
    made.heard(5, status(5), SERVER_SILENT_S + 0.2)
    assert made.unreached() == [1]


def test_a_silent_server_lapses_once_and_comes_back() -> None:
    made = fleet(1)
    assert made.lapse(SERVER_SILENT_S) == []
    assert made.lapse(SERVER_SILENT_S + 0.1) == [1]
    assert made.lapse(SERVER_SILENT_S + 0.2) == [] and not made.alive(1)
    assert made.heard(1, status(1), 20.0) and made.alive(1)
    assert not made.heard(1, status(1), 21.0)


def test_a_server_arrives_anew_only_after_a_break() -> None:
    made = fleet(1, 2, 3)
    for server in (1, 2):
        made.heard(server, status(server), 1.0, first=server == 2)
    made.lapse(SERVER_SILENT_S + 0.1)
    assert made.arrivals() == {(1, 0.0), (2, 1.0)}
    made.heard(3, status(3), 20.0)
    assert (3, 20.0) in made.arrivals()


def test_only_who_is_alive_and_has_room_takes_blocks() -> None:
    made = fleet(1)
    made.heard(2, status(2, state="full"), 1.0)
    made.heard(3, status(3), 1.0)
    made.lapse(SERVER_SILENT_S + 0.1)
    assert [server for server in (1, 2, 3, 4) if made.takes(server)] == [3]


def test_a_new_leader_goes_by_what_it_has_heard_itself() -> None:
    made = Fleet(100.0, replicas=1, expected=0)
    assert not made.silent(1, 100.0 + SERVER_SILENT_S) and made.silent(1, 100.1 + SERVER_SILENT_S)
    for server, epoch in ((1, 7), (2, 5)):
        made.heard(server, msgspec.structs.replace(status(server), pg_epoch=epoch), 100.0 + server)
    assert made.pg_epoch() == 7
    assert made.heard_before(1, 2) and made.heard_before(3, 2) and not made.heard_before(2, 1)


def test_capacity_is_divided_by_the_copies_and_counts_only_who_can_take() -> None:
    made = fleet(1, 2, replicas=2)
    servers = [record(1), record(2)]
    empty = VolumeStat(0, 0, 5, 0)
    assert made.capacity(empty, servers) == VolumeStat(GIB, GIB, 5, 0)
    made.heard(1, status(1, used=GIB // 2), 0.0)
    assert made.capacity(empty, servers).free_bytes == GIB // 2
    made.heard(2, status(2, state="full"), 0.0)
    assert made.capacity(empty, servers).free_bytes == 0
    assert made.capacity(empty, [record(1), record(2, "out")]).total_bytes == GIB // 2
    made.lapse(100.0)
    assert made.capacity(empty, servers) == VolumeStat(GIB, 0, 5, 0)


@pytest.mark.parametrize(
    ("replicas", "rooms", "free"),
    [
        (1, (1, 1, 4), 6),
        (2, (1, 4), 1),
        (2, (1, 1, 4), 2),
        (2, (3, 3, 4), 5),
        (3, (1, 1, 4), 1),
        (3, (0, 0, 4), 0),
        (3, (0, 3, 3), 2),  # with two copies each
        (3, (3, 3, 3, 9), 4.5),
    ],
)
def test_free_is_what_has_room_for_all_its_copies(replicas: int, rooms: tuple[int, ...], free: float) -> None:
    made = fleet(replicas=replicas)
    servers = [record(number) for number in range(1, len(rooms) + 1)]
    for number, room in enumerate(rooms, 1):
        beat = msgspec.structs.replace(status(number, used=(9 - room) * GIB), capacity_bytes=9 * GIB)
        made.heard(number, beat, 0.0)
    assert made.capacity(VolumeStat(0, 0, 1, 0), servers).free_bytes == free * GIB


def test_a_server_not_heard_of_yet_counts_by_its_share_of_the_volume() -> None:
    made = fleet()
    assert made.capacity(VolumeStat(0, 0, 1, GIB // 4), [record(1)]).free_bytes == GIB * 3 // 4


def test_the_first_table_waits_for_the_servers_that_are_expected() -> None:
    made = fleet(1, expected=2)
    servers = [record(1)]
    assert made.table_change(servers, (), 0, TABLE_SETTLE_S - 0.1) is None
    assert made.table_change(servers, (), 0, TABLE_SETTLE_S) is not None
    made.heard(2, status(2), 0.0)
    assert made.table_change([*servers, record(2)], (), 0, 0.1) is not None


def test_no_table_without_a_living_server() -> None:
    assert fleet().table_change([record(1)], (), 0, 100.0) is None


def test_an_unused_volume_is_spread_again() -> None:
    made = fleet(1, 2, replicas=1)
    one = apply(made, [record(1)], ())
    assert set(one) == {(1,)} and len(one) == 64
    assert {(1,), (2,)} == set(apply(made, [record(1), record(2)], one))


def test_a_table_is_planned_once_for_the_same_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    planned: list[object] = []

    def count(*arguments: Any) -> Table:
        planned.append(arguments)
        return ideal(*arguments)

    monkeypatch.setattr("metadata.server.fleet.ideal", count)
    made = fleet(1, 2)
    table = apply(made, [record(1)], ())
    assert made.table_change([record(1)], table, 1, 100.0) is None and len(planned) == 1
    assert made.table_change([record(1), record(2)], table, 1, 100.0) is not None and len(planned) == 2


def test_heartbeats_fill_in_what_the_log_does_not_know() -> None:
    made = fleet(1)
    made.heard(1, status(1, used=7), 0.0)
    known, unknown = made.records([record(1), record(2)])
    assert (known.used_bytes, known.alive) == (7, True)
    assert (unknown.used_bytes, unknown.alive) == (0, False)
    assert made.stored_bytes([record(1), record(2)]) == 7


def test_what_a_lost_store_had_is_not_stored() -> None:
    made = fleet()
    for server in (1, 2):
        made.heard(server, status(server, used=7), 0.0)
    assert made.stored_bytes([msgspec.structs.replace(record(1, "out"), note="lost"), record(2)]) == 7


def test_what_was_written_since_a_heartbeat_counts() -> None:
    made = fleet()
    made.heard(1, status(1, used=0), 0.0, file_bytes=100)
    assert made.capacity(VolumeStat(0, 0, 1, 100 + GIB // 4), [record(1)]).free_bytes == GIB * 3 // 4
    assert made.capacity(VolumeStat(0, 0, 1, 50), [record(1)]).free_bytes == GIB


def test_a_volume_on_disks_that_claim_to_be_endless_has_a_size_that_can_be_told() -> None:
    """Some network filesystems say that they have 8 EiB."""
    servers = [msgspec.structs.replace(record(number), capacity_bytes=7 << 60) for number in (1, 2, 3)]
    told = fleet().capacity(VolumeStat(0, 0, 1, 0), servers)
    assert msgspec.msgpack.encode(told) and told.total_bytes == told.free_bytes >= 7 << 60
