"""Copies, reservations and holes where a file is in many pieces, the disk nearly full, or its end not known."""

from __future__ import annotations

import os

import pytest

from fusefs.client.handles import Handle
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import CHUNK_EXTENTS_MAX, COMMIT_EXTENTS_MAX, GIB, MIB
from node.wire.types import ROOT_INO

from .world import World, contents, submits

PIECES = 90  # of a chunk: too few for it to be rewritten


async def comb(volume: Volume, name: bytes, offsets: range | list[int]) -> Handle:
    """A file with one byte at each of these, and holes between."""
    handle, _ = await volume.create(ROOT_INO, name, 0o644, os.O_RDWR, 0, 0)
    for offset in offsets:
        await volume.write(handle, offset, b"%c" % (1 + offset % 251))
    await volume.fsync(handle)
    return handle


@pytest.mark.parametrize("fails", [False, True])
async def test_a_file_in_too_many_pieces_for_one_entry_is_copied_in_parts(autojump_clock: object, fails: bool) -> None:
    """Where a later part ``fails`` the count says how far it has come."""

    def refuse(request: object) -> None:
        if submits(api.CloneRange)(request) and len(world.ops(api.CloneRange)) == 2:
            raise FsError(Code.READ_ONLY, "injected")

    world, chunks = World(), COMMIT_EXTENTS_MAX // PIECES + 1
    offsets = [chunk * MIB + 2 * piece for chunk in range(chunks) for piece in range(PIECES)]
    async with world.mount() as volume:
        source, target = await comb(volume, b"f", offsets), await comb(volume, b"g", [])
        world.member.before += [refuse] if fails else []
        copied = await volume.copy(source, 0, target, 0, GIB)
        assert 0 < copied < offsets[-1] if fails else copied == offsets[-1] + 1
        same = await contents(volume, target.ino) == (await contents(volume, source.ino))[:copied]
        assert same
    world.check()


async def test_a_copy_that_would_crowd_a_chunk_is_left_to_reading_and_writing(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume:
        source, target = await comb(volume, b"f", range(0, 2 * PIECES, 2)), await comb(volume, b"g", [])
        fitting = CHUNK_EXTENTS_MAX // PIECES
        for number in range(fitting):
            await volume.copy(source, 0, target, 1000 * number, MIB)
        before = await contents(volume, target.ino)
        with pytest.raises(FsError) as refused:
            await volume.copy(source, 0, target, 1000 * fitting, MIB)
        assert refused.value.code is Code.NOT_SUPPORTED and await contents(volume, target.ino) == before


async def test_what_a_file_has_already_needs_no_room(autojump_clock: object) -> None:
    """One GiB is free."""
    async with World().mount() as volume:
        handle = await comb(volume, b"f", [])
        await volume.write(handle, 0, b"x" * 1000)
        await volume.fsync(handle)
        with pytest.raises(FsError) as refused:
            await volume.allocate(handle, 0, 400, GIB + 601)
        assert refused.value.code is Code.NO_SPACE
        await volume.allocate(handle, 0, 400, GIB + 600)


async def test_appended_bytes_are_found_where_they_land(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume, world.mount() as other:
        handle, _ = await volume.create(ROOT_INO, b"f", 0o644, os.O_RDWR | os.O_APPEND, 0, 0)
        await volume.write(handle, 0, b"appended")
        await other.setattr(handle.ino, size=5000)
        assert await volume.seek(handle, 0, data=True) == 5000
