"""With ``-o writes=close`` bytes wait on a mount while others have the file too."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest
import trio

from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from node.wire.errors import FsError
from node.wire.limits import GROUP_BYTES_MAX

from .test_giving_back import giving, hold, made
from .test_leases import Truth, with_two_mounts
from .world import Gate, contents

APPEND = os.O_WRONLY | os.O_APPEND


class AtClose(Truth):
    """Mounts with writes=close, and a leader who lets them have a file again at once."""

    async def mount_all(self, options: ClientOptions) -> list[Volume]:
        self.leasing.table._contend_s = 0.0
        return await super().mount_all(replace(options, write_through=False))


MODES = pytest.mark.parametrize("kind", [AtClose, Truth], ids=["close", "through"])


def test_what_is_appended_while_a_file_is_given_back_replaces_nothing_when_it_returns(quick_line: None) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        hold(truth.links[0], batch := Gate(giving))
        await first.write(one, 0, b"a1", flags=APPEND)
        await first.flush(one)
        await batch.reached.wait()
        await first.write(one, 0, b"a2", flags=APPEND)
        batch.opened.set()
        await trio.sleep(0.05)
        two = await second.open(one.ino, APPEND)
        await second.write(two, 0, b"BB")
        await second.fsync(two)
        await second.release(two)
        await trio.sleep(0.2)
        await first.listxattr(one.ino)
        assert one.file.dirty and first.leased.alone(one.ino)
        await first.write(one, 0, b"a3", flags=APPEND)
        await first.fsync(one)
        assert await contents(second, one.ino) == b"a1BBa2a3"

    with_two_mounts(scene, AtClose)


@MODES
@pytest.mark.parametrize("paged", [False, None], ids=["with the extension", "without"])
def test_no_append_of_another_mount_lands_within_a_record(kind: type[Truth], paged: bool | None) -> None:
    """More than a group of them must not go out chunk by chunk."""
    record = b"<" + b"a" * 9997 + b">\n"
    count = GROUP_BYTES_MAX // len(record) + 200

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"log")
        truth.leasing.table._cool_s = 1000.0  # it stays shared
        await second.getattr(one.ino)
        two = await second.open(one.ino, APPEND)
        for _ in range(count):
            await first.write(one, 0, record, flags=APPEND, paged=paged)
        await trio.sleep(0.5)
        await second.write(two, 0, b"other\n")
        await second.flush(two)
        await first.flush(one)
        lines = (await contents(second, one.ino)).splitlines(keepends=True)
        assert [len(line) for line in lines if line not in (record, b"other\n")] == []
        assert len(lines) == count + 1

    with_two_mounts(scene, kind)


@MODES
@pytest.mark.parametrize("lost", [False, True], ids=["refused", "lost"])
def test_a_recall_does_not_drop_new_bytes_for_an_old_error(kind: type[Truth], lost: bool) -> None:
    """They were written behind a batch that gives the file back, and nobody has tried to store them."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        (one,) = await made(truth, first, b"f")
        one.file.watched = truth.world.log_data = False
        truth.world.store.full = True
        await first.write(one, 0, b"0" * 100_000)
        with pytest.raises(FsError, match="NO_SPACE"):
            await first.fsync(one)
        if lost:
            await second.getattr(one.ino)
            with pytest.raises(FsError, match="NO_SPACE"):
                await first.fsync(one)
        truth.world.store.full = False
        await trio.sleep(3)
        if lost:
            await first.setattr(one.ino, size=0)
            await first.write(one, 0, b"x")
            await first.fsync(one)
        hold(truth.links[0], gate := Gate(giving))
        one.file.watched = True
        await first.write(one, 0, b"old")
        assert one.file.private
        await first.flush(one)
        await gate.reached.wait()
        before = first.statistics()["write_back"]["lost_bytes"]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(first.write, one, 3, b"new")
            nursery.start_soon(second.getattr, one.ino)
            await trio.sleep(0.4)
            gate.opened.set()
        assert first.statistics()["write_back"]["lost_bytes"] == before
        await first.fsync(one)
        assert (await contents(second, one.ino))[:6] == b"oldnew"

    with_two_mounts(scene, kind)
