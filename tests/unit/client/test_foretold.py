"""What a mount has foretold of a file is not believed for longer than it is true.

A write that is refused and the next one are two changes to the mount and one to the service, so versions run ahead.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import FILE_BYTES_MAX

from .world import Gate, World, contents, own_directory, submits

SIZE = 300_000


@asynccontextmanager
async def owned() -> AsyncIterator[tuple[World, Volume, int, Handle]]:
    """A mount that is alone with a directory, and with an empty file in it."""
    world = World(alone=True)
    async with world.mount(write_through=True) as volume:
        directory = await own_directory(volume)
        handle, _ = await volume.create(directory, b"f", 0o644, os.O_RDWR, 0, 0)
        await volume.fsync(handle)
        yield world, volume, directory, handle


async def refused(world: World, volume: Volume, handle: Handle, offset: int, data: bytes) -> None:
    world.store.full = True
    await volume.write(handle, offset, data)
    with pytest.raises(FsError):
        await volume.fsync(handle)
    world.store.full = False


@pytest.mark.parametrize("beside", ["chmod", "rename"])
async def test_a_layout_does_not_outlive_a_change_that_has_its_version(beside: str, autojump_clock: object) -> None:
    async with owned() as (world, volume, directory, handle):
        source, _ = await volume.create(directory, b"source", 0o644, os.O_RDWR, 0, 0)
        await volume.write(source, 0, b"N" * SIZE)
        await volume.fsync(source)
        await refused(world, volume, handle, 0, b"o" * SIZE)
        await volume.write(handle, 0, b"o")
        world.member.before.append(commit := Gate(submits(api.Commit)))
        await volume.flush(handle)
        await commit.reached.wait()
        if beside == "chmod":
            await volume.setattr(handle.ino, mode=0o600)
        else:
            await volume.rename(directory, b"f", directory, b"g", 0)
        commit.opened.set()
        await trio.sleep(0.01 if beside == "chmod" else 1)
        assert await volume.copy(source, 0, handle, 0, SIZE) == SIZE
        await volume.fsync(handle)
        assert bytes(await volume.read(handle, 0, 4)) == b"NNNN"


async def test_attributes_do_not_hide_what_the_service_says_later(autojump_clock: object) -> None:
    async with owned() as (world, volume, _, handle):
        for at in range(4):
            await refused(world, volume, handle, at * 1000, b"x" * 1000)
        world.store.full = True
        await volume.write(handle, 4000, b"x" * 1000)
        await volume.setattr(handle.ino, mode=0o640)
        with pytest.raises(FsError):
            await volume.fsync(handle)
        assert (await volume.setattr(handle.ino, size=0)).size == 0
        await volume.release(handle)
        async with world.mount() as other:
            await other.setattr(handle.ino, mode=0o600)
        volume._session.leases.drop_all()  # this world recalls nothing
        attr = await volume.getattr(handle.ino)
        assert (attr.size, attr.mode & 0o777) == (0, 0o600)


@pytest.mark.parametrize("size", [0, SIZE])
@pytest.mark.usefixtures("unmixed")
async def test_a_new_size_whose_answer_is_lost_leaves_nothing_known(size: int, autojump_clock: object) -> None:
    def lose(request: object) -> Any:
        ops = request.ops if isinstance(request, api.Submit) else ()
        return trio.sleep_forever() if any(getattr(op, "size", None) == size for op in ops) else None

    async with owned() as (world, volume, _, handle):
        await volume.write(handle, 0, b"o" * 1000)
        await volume.fsync(handle)
        await volume.write(handle, 1000, b"p", flags=os.O_APPEND)
        world.member.after.append(lose)
        with pytest.raises(FsError):
            await (volume.allocate(handle, 0, 0, size) if size else volume.setattr(handle.ino, size=0))
        world.member.after.clear()
        await volume.fsync(handle)
        async with world.mount() as other:
            assert (await volume.getattr(handle.ino)).size == (await other.getattr(handle.ino)).size
            assert await contents(volume, handle.ino) == await contents(other, handle.ino)


async def test_an_append_is_not_gathered_behind_one_that_is_committed_already(autojump_clock: object) -> None:
    """Its handler may have waited, while the fsync of another file took it along."""
    async with owned() as (_, volume, directory, handle):
        flags, handle.direct = os.O_WRONLY | os.O_APPEND, True
        await volume.write(handle, 0, b"first\n", flags=flags)
        assert volume.follows(handle, flags)
        other, _ = await volume.create(directory, b"other", 0o644, os.O_RDWR, 0, 0)
        await volume.write(other, 0, b"x")
        await volume.fsync(other)
        assert not handle.file.dirty and not volume.follows(handle, flags)


async def test_no_append_is_gathered_that_may_pass_the_largest_size(autojump_clock: object) -> None:
    """The kernel goes by the size that it saw last, and would let it pass."""
    async with owned() as (_, volume, _directory, handle):
        flags, handle.direct = os.O_WRONLY | os.O_APPEND, True
        await volume.setattr(handle.ino, size=FILE_BYTES_MAX - 10)
        await volume.write(handle, 0, b"first\n", flags=flags)
        assert handle.file.dirty and not volume.follows(handle, flags)
        with pytest.raises(FsError) as refused:
            await volume.write(handle, 6, b"second\n", flags=flags)
        assert refused.value.code is Code.FILE_TOO_BIG
        await volume.fsync(handle)
