"""What fsck calls wrong, from what the volume and the servers say."""

from __future__ import annotations

from collections.abc import Collection
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio

from fusefs.cli.cmd_fsck import AWAY_S, PAUSE_S, AskServer, Audit, asking, compare
from metadata.api import ClusterMap, FindReferences, GetClusterMap, ListReferences, References, ServerRecord, TableRow
from node.wire.errors import Code, FsError
from node.wire.limits import RAFT_ELECTION_TICKS, RAFT_TICK_S
from storage.api import FindBlocks, FindBlocksReply, ListBlocks, ListBlocksReply, StoredBlock
from tests.unit.cli.test_status import record

EPOCH = 10
COLD_READ_S = 0.0005  # of a page of the state, from an SSD


def name(number: int) -> bytes:
    return number.to_bytes(32, "big")


async def audit(
    known: dict[int, int], *servers: dict[int, tuple[int, int]], page: int = 2, logged: Collection[int] = (),
    records: tuple[ServerRecord, ...] = (), moves_after: int = 0,
) -> Audit:
    """Compare references by block with (epoch, state) by block of each server; every answer is a short page. The bytes
    of ``logged`` blocks are in the log. After ``moves_after`` requests the last server comes, and gets all that the
    first has."""
    row = tuple(range(1, len(servers) + 1))
    cluster = ClusterMap(1, EPOCH, len(row), records, (row[:-1] if moves_after else row,) * 4)
    requests = 0

    async def turn() -> None:
        nonlocal cluster, requests
        await trio.lowlevel.checkpoint()
        if moves_after and requests == moves_after:
            servers[-1].update(servers[0])
            servers[0].clear()
            cluster = msgspec.structs.replace(cluster, pg_epoch=2, table=(row[1:],) * 4)
        requests += 1

    def references(found: list[tuple[bytes, int]], more: bool) -> References:
        return References(tuple(found), more, EPOCH, tuple(name(n) for n in logged if name(n) in dict(found)))

    async def ask(request: msgspec.Struct, timeout_s: float) -> Any:
        await turn()
        if isinstance(request, GetClusterMap):
            changed = cluster.table if 0 < request.known_epoch < cluster.pg_epoch else ()
            return msgspec.structs.replace(cluster, rows=tuple(TableRow(*one) for one in enumerate(changed)))
        if isinstance(request, FindReferences):
            assert len(request.blocks) * COLD_READ_S < RAFT_ELECTION_TICKS * RAFT_TICK_S / 2
            return references([(name(n), known[n]) for n in known if name(n) in request.blocks], False)
        assert isinstance(request, ListReferences)
        found = [(name(n), known[n]) for n in sorted(known) if name(n) > request.after]
        limit = min(page, request.limit)
        return references(found[:limit], len(found) > limit)

    def server(blocks: dict[int, tuple[int, int]]) -> Any:
        async def answer(request: msgspec.Struct) -> Any:
            await turn()
            if isinstance(request, FindBlocks):
                here = [StoredBlock(name(n), *blocks[n]) for n in blocks if name(n) in request.blocks]
                return FindBlocksReply(tuple(here))
            assert isinstance(request, ListBlocks)
            found = [StoredBlock(name(n), *blocks[n]) for n in sorted(blocks) if name(n) > request.after]
            limit = min(page, request.limit)
            return ListBlocksReply(tuple(found[:limit]), len(found) > limit)

        return answer

    async def reach(seen: ClusterMap) -> dict[int, AskServer]:
        await turn()
        return {number: server(servers[number - 1]) for number in seen.table[0]}

    return await compare(ask, reach)


async def test_a_sound_volume() -> None:
    here = {n: (1, 1) for n in range(1, 12)}
    found = await audit({n: n % 3 + 1 for n in range(1, 12)}, here, here)
    assert found.clean
    assert (found.blocks, found.copies) == (11, 22)


async def test_what_is_missing_and_what_is_left_over() -> None:
    first = {1: (1, 1), 2: (1, 1), 4: (1, 1), 5: (1, 1), 7: (1, 2), 9: (EPOCH - 1, 1), 8: (1, 2)}
    second = {1: (1, 1), 3: (1, 3), 5: (1, 1), 7: (1, 1)}
    found = await audit({1: 1, 2: 2, 3: 1, 5: 0, 6: 1, 7: 1}, first, second)
    assert found.lost == [name(3), name(6)], "damaged is not there"
    assert found.short == [name(2), name(7)], "nor is what was deleted"
    assert found.unreferenced == [name(4)], "candidates, quarantine and young blocks are as they should be"
    assert not found.clean


async def test_what_a_server_may_have_that_is_only_away_is_not_called_lost() -> None:
    away, lost = (record(2, state="out"),), (record(2, state="out", note="lost"),)
    with pytest.raises(FsError, match="storage-2 does not answer"):
        await audit({1: 1}, {}, {}, records=away)
    assert (await audit({1: 1}, {1: (1, 1)}, {}, records=away)).short == [name(1)]
    assert (await audit({1: 1}, {}, {}, records=lost)).lost == [name(1)]


async def test_what_moves_meanwhile_is_not_missing() -> None:
    for requests in range(1, 25):
        here = {n: (1, 1) for n in (1, 2, 3)}
        found = await audit({1: 1, 2: 1, 3: 1, 4: 1}, dict(here), {}, moves_after=requests)
        assert (found.lost, found.short) == ([name(4)], [])
        found = await audit({1: 1, 2: 1, 3: 1}, dict(here), {1: (1, 1), 2: (1, 1)}, {}, moves_after=requests)
        assert (found.lost, found.short) == ([], [name(3)])


async def test_what_is_still_in_the_log_need_not_be_stored() -> None:
    found = await audit({1: 1, 2: 1, 3: 1}, {2: (1, 1)}, {}, logged=(1, 2))
    assert found.lost == [name(3)] and not found.short


async def test_the_leader_is_not_asked_for_more_than_it_finds_between_two_heartbeats() -> None:
    """A server lists its blocks in another order than the state has them, so each is a read on the leader's loop."""
    here = {n: (1, 1) for n in range(1, 1100)}
    found = await audit({n: 1 for n in range(1, 1200, 2)}, here, page=2000, logged=(1101, 1199))
    assert found.unreferenced == sorted(name(n) for n in range(2, 1100, 2))
    assert found.lost == sorted(name(n) for n in range(1103, 1199, 2))


async def test_an_empty_volume() -> None:
    assert (await audit({}, {})).clean
    assert (await audit({}, {3: (1, 1)})).unreferenced == [name(3)]


@pytest.mark.parametrize(("alive", "code", "away_s", "fails_at_s"), [
    (True, Code.UNREACHABLE, 3.0, None), (True, Code.SHUTTING_DOWN, 3.0, None), (True, Code.UNREACHABLE, 60.0, AWAY_S),
    (False, Code.UNREACHABLE, 3.0, 0.0), (True, Code.TIMEOUT, 3.0, 0.0), (True, Code.UNAUTHORIZED, 3.0, 0.0),
])
async def test_a_server_may_be_away_for_a_moment(
    alive: bool, code: Code, away_s: float, fails_at_s: float | None, autojump_clock: object
) -> None:
    async def call(request: msgspec.Struct, timeout_s: float) -> SimpleNamespace:
        if trio.current_time() < away_s:
            raise FsError(code)
        return SimpleNamespace(body="answer")

    connection: Any = SimpleNamespace(call=call)
    ask = asking(connection, ServerRecord(1, b"", "storage-1", "", "", "", 1.0, 0, "serving", alive=alive))
    if fails_at_s is None:
        assert await ask(FindBlocks(())) == "answer"
        return
    with pytest.raises(FsError) as raised:
        await ask(FindBlocks(()))
    assert raised.value.code is code and fails_at_s <= trio.current_time() <= fails_at_s + PAUSE_S
