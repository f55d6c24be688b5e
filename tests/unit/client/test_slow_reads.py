"""A mount behind a slow line reads at the speed of that line, and still gets round a server that hangs."""

from __future__ import annotations

import random
from collections import defaultdict

import pytest
import trio
import trio.testing

from fusefs.client.fetching import TRY_TIMEOUT_S, Fetcher
from fusefs.client.hedging import Hedging
from metadata.state.command import CommandKind, SetTable, TableItem
from node.wire.errors import Code
from node.wire.limits import MIB
from storage import api as storage

from .test_slow_line import Line, write
from .world import GROUPS, Gate, World, always, contents


async def stored(world: World, *sizes_mib: int) -> dict[int, bytes]:
    """Files of these sizes, by inode, with all their copies."""
    rng, files = random.Random(1), {}
    async with world.mount() as volume:
        for number, size_mib in enumerate(sizes_mib):
            handle = await write(volume, b"%d" % number, data := rng.randbytes(size_mib * MIB))
            await volume.fsync(handle)
            await trio.sleep(1)  # a server that lags is not given its copy
            files[handle.ino] = data
    return files


def behind_a_line(world: World, mbit_per_s: float) -> Line:
    line = Line(mbit_per_s * 125_000)
    for store in world.stores.values():
        store.before.append(line)
    return line


@pytest.mark.parametrize("mbit_per_s", [12, 25, 100])
async def test_a_large_file_can_be_read(mbit_per_s: int, autojump_clock: object) -> None:
    data = random.Random(mbit_per_s).randbytes(24 * MIB)
    world, line = World(servers=3, replicas=3), Line(mbit_per_s * 125_000)
    async with world.mount() as volume:
        handle = await write(volume, b"f", data)
        await volume.fsync(handle)
    for store in world.stores.values():
        store.before.append(line)
    async with world.mount() as volume:
        began_s = trio.current_time()
        assert await contents(volume, handle.ino) == data
        assert trio.current_time() - began_s < 3 * len(data) / (mbit_per_s * 125_000)


@pytest.mark.parametrize(("copies", "mbit_per_s", "readers", "was_fast"), [
    (1, 1, 1, False), (1, 3, 4, False), (1, 5, 4, True),
    (3, 2, 1, False), (3, 5, 1, False), (3, 10, 1, False), (3, 10, 1, True), (3, 5, 4, True), (3, 100, 1, False),
])
async def test_large_files_are_read_and_little_of_them_twice(
    copies: int, mbit_per_s: int, readers: int, was_fast: bool, autojump_clock: object
) -> None:
    world = World(servers=copies, replicas=copies)
    first, *files = (await stored(world, 12 * was_fast, *[12 // readers] * readers)).items()

    async def read(ino: int, data: bytes) -> None:
        assert await contents(volume, ino) == data

    async with world.mount() as volume, trio.open_nursery() as nursery:
        await read(*first)
        line = behind_a_line(world, mbit_per_s)
        for file in files:
            nursery.start_soon(read, *file)
    assert line.sent_bytes <= (12 if copies == 1 else 18) * MIB  # at first it looks as if a server hung


@pytest.mark.parametrize("budget", [True, False])
@pytest.mark.parametrize("mbit_per_s", [10, 1000])
@pytest.mark.parametrize("timeout_s", [12.0, 30.0])
async def test_a_server_that_hangs_is_got_round(
    timeout_s: float, mbit_per_s: int, budget: bool, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """Also where no request may be asked a second time: then a try's time later."""
    world = World(servers=3, replicas=3)
    (before, _), (ino, data) = (await stored(world, 8, 12)).items()
    behind_a_line(world, mbit_per_s)
    if not budget:
        monkeypatch.setattr(Hedging, "spend", lambda _self, _requests=1: False)
    async with world.mount(request_timeout_s=timeout_s) as volume:
        await contents(volume, before)
        world.stores[2].before.insert(0, gate := Gate(lambda request: isinstance(request, storage.Get)))
        began_s = trio.current_time()
        assert await contents(volume, ino) == data
        lost_s = trio.current_time() - began_s - len(data) / (mbit_per_s * 125_000)
        assert gate.reached.is_set() and lost_s < (1 if budget else 3) * TRY_TIMEOUT_S


async def test_readers_that_wait_for_a_server_that_hangs_do_not_prolong_each_others_wait(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    world = World(servers=3, replicas=3)
    files = await stored(world, *[1] * 8)
    monkeypatch.setattr(Hedging, "spend", lambda _self, _requests=1: False)
    monkeypatch.setattr(Fetcher, "order", lambda _self, _block: [1, 2, 3])
    for server in (1, 2):
        world.stores[server].before.append(Gate(lambda request: isinstance(request, storage.Get)))
    async with world.mount() as volume:
        with trio.fail_after(3.5 * TRY_TIMEOUT_S):  # the second try has twice the time
            async with trio.open_nursery() as nursery:
                for ino in files:
                    nursery.start_soon(contents, volume, ino)


@pytest.mark.parametrize("moves", [False, True])
async def test_beside_a_server_that_hangs_another_is_asked_when_it_is_back_or_new(
    moves: bool, autojump_clock: object
) -> None:
    world = World(servers=2, replicas=2)
    ((ino, data),) = (await stored(world, 1)).items()
    world.stores[1].before.append(Gate(lambda request: isinstance(request, storage.Get)))
    world.stores[2].before.append(always(storage.Get, Code.UNREACHABLE))

    async def mend() -> None:
        await trio.sleep(2)
        if moves:
            world.add_server(3)
            world.stores[3].blocks = world.stores[2].blocks
            items = tuple(TableItem(group, (1, 3)) for group in range(GROUPS))
            world.apply(CommandKind.SET_TABLE, SetTable(world.machine.pg_epoch, items, 0))
        else:
            world.stores[2].before.clear()

    async with world.mount() as volume, trio.open_nursery() as nursery:
        nursery.start_soon(mend)
        with trio.fail_after(1.5 * TRY_TIMEOUT_S):
            assert await contents(volume, ino) == data


@pytest.mark.parametrize("budget", [True, False])
@pytest.mark.parametrize("away_s", [2, 19])
async def test_beside_two_servers_that_hang_the_third_is_read_from_as_soon_as_it_is_back(
    away_s: int, budget: bool, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    world, data = World(servers=3, replicas=3), random.Random(1).randbytes(100_000)
    async with world.mount() as volume:
        await volume.fsync(handle := await write(volume, b"f", data))
        await trio.sleep(1)  # a server that lags is not given its copy
    orders = iter([[1, 2, 3]])
    monkeypatch.setattr(Fetcher, "order", lambda _self, _block: next(orders, [2, 3, 1]))  # they take turns
    if not budget:
        monkeypatch.setattr(Hedging, "spend", lambda _self, _requests=1: False)
    world.stores[1].before.append(always(storage.Get, Code.UNREACHABLE))
    for server in (2, 3):
        world.stores[server].before.append(Gate(lambda request: isinstance(request, storage.Get)))

    async def restart() -> None:
        await trio.sleep(away_s)
        world.stores[1].before.clear()

    async with world.mount() as volume, trio.open_nursery() as nursery:
        nursery.start_soon(restart)
        began_s = trio.current_time()
        assert await contents(volume, handle.ino) == data
        assert away_s <= trio.current_time() - began_s < away_s + 1.5


async def test_small_reads_do_not_pass_for_a_fast_line(autojump_clock: object) -> None:
    world, line, rng = World(servers=3, replicas=3), Line(12 * 125_000), random.Random(1)
    async with world.mount() as volume:
        small = [await write(volume, b"s%d" % number, rng.randbytes(2000)) for number in range(10)]
        large = [await write(volume, b"l%d" % number, rng.randbytes(6 * MIB)) for number in range(4)]
    async with world.mount() as volume:
        for handle in small:
            await contents(volume, handle.ino)
        for store in world.stores.values():
            store.before.append(line)
        async with trio.open_nursery() as nursery:
            for handle in large:
                nursery.start_soon(contents, volume, handle.ino)
            await trio.sleep(0.3)
            assert line.sent_bytes <= 6 * MIB, "little is fetched ahead before a large block has come"
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("small_reads", [0, 2])
async def test_small_reads_or_none_do_not_keep_up_the_belief_in_a_line_that_was_fast(
    small_reads: int, autojump_clock: object
) -> None:
    world, line, rng = World(servers=3, replicas=3), Line(12 * 125_000), random.Random(1)
    async with world.mount() as volume:
        small = [await write(volume, b"s%d" % number, rng.randbytes(2000)) for number in range(small_reads)]
        large = [await write(volume, b"l%d" % number, rng.randbytes(6 * MIB)) for number in range(8)]
    async with world.mount() as volume, trio.open_nursery() as nursery:
        for handle in large[:4]:
            await contents(volume, handle.ino)
        for handle in small:
            await trio.sleep(20)
            await contents(volume, handle.ino)
        await trio.sleep(0 if small else 40)
        for store in world.stores.values():
            store.before.append(line)
        for handle in large[4:]:
            nursery.start_soon(contents, volume, handle.ino)
        await trio.sleep(0.3)
        assert line.sent_bytes <= 6 * MIB, "little is fetched ahead before a large block has come"
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("firsts", [(1, 2, 3, 1, 2, 3, 1, 2, 3), (1, 2, 3, 2, 3, 2, 3, 2, 3)])
async def test_little_is_fetched_twice_while_all_servers_owe_answers(
    firsts: tuple[int, ...], monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """Before the first block has come nobody knows that the line is slow. Nor is it fast when one server is through.
    ``firsts`` are asked first: by chance one might not be asked at all, and the others would seem to hang."""
    world, line, rng = World(servers=3, replicas=3), Line(12 * 125_000), random.Random(1)
    async with world.mount() as volume:
        handles = []
        for number in range(len(firsts)):
            handles.append(await write(volume, b"%d" % number, rng.randbytes(MIB)))
            await volume.fsync(handles[-1])
            await trio.sleep(1)  # a server that lags is not given its copy
    for store in world.stores.values():
        store.before.append(line)
    orders: defaultdict[bytes, list[int]] = defaultdict(lambda: [first := firsts[len(orders)], *{1, 2, 3} - {first}])
    monkeypatch.setattr(Fetcher, "order", lambda _self, block: list(orders[block]))
    async with world.mount() as volume, trio.open_nursery() as nursery:
        for handle in handles:
            nursery.start_soon(contents, volume, handle.ino)
            await trio.testing.wait_all_tasks_blocked()
    assert line.sent_bytes < 1.5 * len(handles) * MIB
