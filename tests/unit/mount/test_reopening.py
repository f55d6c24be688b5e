"""Files that are replaced between the lookup and the open of who reads them."""

from __future__ import annotations

import errno
import os
import stat
from types import SimpleNamespace

import pyfuse3
import pytest
import trio
import trio.testing

from fusefs.client.volume import Volume
from fusefs.mount import reopening
from fusefs.mount.operations import Operations
from node.wire.types import ROOT_INO
from tests.unit.client.test_leases import Truth, with_two_mounts
from tests.unit.client.test_recalls import look_after
from tests.unit.client.world import World
from tests.unit.mount.test_operations import CTX, FakeDropper


async def replace(volume: Volume, data: bytes) -> None:
    """What programs do that never show half a file."""
    handle, _ = await volume.create(ROOT_INO, b"new", stat.S_IFREG | 0o644, os.O_WRONLY, 0, 0)
    await volume.write(handle, 0, data)
    await volume.flush(handle)
    await volume.release(handle)
    await volume.rename(ROOT_INO, b"new", ROOT_INO, b"f")


async def test_who_looks_again_finds_a_file_that_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        operations = Operations(volume, FakeDropper())
        await replace(volume, b"first")
        found = await operations.lookup(ROOT_INO, b"f", CTX)
        await replace(volume, b"second")
        with pytest.raises(pyfuse3.FUSEError) as caught:
            await operations.open(found.st_ino, os.O_RDONLY, CTX)
        assert caught.value.errno == errno.ESTALE

        for _ in range(2):  # the kernel looks whether the name still means the same, and then what it means
            found = await operations.lookup(ROOT_INO, b"f", CTX)
        await replace(volume, b"third")
        info = await operations.open(found.st_ino, os.O_RDONLY, CTX)
        assert bytes(await operations.read(info.fh, 0, 9)) == b"second"
        assert not operations.reopening
        await operations.release(info.fh)
        assert not volume._files.opened(found.st_ino)

        operations.reopening.stale(CTX.pid)
        found = await operations.lookup(ROOT_INO, b"f", CTX)
        assert volume._files.opened(found.st_ino)
        monkeypatch.setattr(reopening, "KEPT_S", -1.0)
        operations.reopening.stale(CTX.pid + 1)
        await operations.reopening.opened(CTX.pid)
        assert len(operations.reopening) == 1 and not volume._files.opened(found.st_ino)
    world.check()


async def test_what_is_replaced_before_it_is_kept_is_looked_up_once_more(monkeypatch: pytest.MonkeyPatch) -> None:
    async with World(alone=True).mount() as volume:
        operations = Operations(volume, FakeDropper())
        await replace(volume, b"first")

        async def late(ino: int, flags: int) -> object:
            monkeypatch.undo()
            await replace(volume, b"second")
            return await volume.open(ino, flags)

        monkeypatch.setattr(volume, "open", late)
        operations.reopening.stale(CTX.pid)
        found = await operations.lookup(ROOT_INO, b"f", CTX)
        info = await operations.open(found.st_ino, os.O_RDONLY, CTX)
        assert bytes(await operations.read(info.fh, 0, 9)) == b"second"
        await operations.release(info.fh)


def test_a_name_whose_recall_is_late_does_not_stop_the_mount(monkeypatch: pytest.MonkeyPatch) -> None:
    """A renewal has told that the file is gone, and a lease still says that the name means it."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        operations, lookup, times_s = Operations(first, FakeDropper()), first.lookup, []

        async def counted(parent: int, name: bytes) -> object:
            times_s.append(trio.current_time())
            assert times_s.count(times_s[-1]) < 100, "nothing else runs, not the recall either"
            return await lookup(parent, name)

        await replace(second, b"first")
        await second.syncfs()
        truth.leasing.table._cool_s = 100.0
        for volume in (first, second):
            await volume.lookup(ROOT_INO, b"f")  # so nobody has it exclusively
        found = await operations.lookup(ROOT_INO, b"f", CTX)
        truth.lose_recall = lambda: True
        truth.nursery.start_soon(second.unlink, ROOT_INO, b"f")
        await trio.sleep(0.1)
        await first._session.renew()
        truth.lose_recall = lambda: False
        truth.nursery.start_soon(look_after, truth)
        with pytest.raises(pyfuse3.FUSEError) as caught:
            await operations.open(found.st_ino, os.O_RDONLY, CTX)
        assert caught.value.errno == errno.ESTALE
        monkeypatch.setattr(first, "lookup", counted)
        with pytest.raises(pyfuse3.FUSEError) as caught:
            await operations.lookup(ROOT_INO, b"f", CTX)
        assert caught.value.errno == errno.ENOENT

    with_two_mounts(scene)


class Files:
    """Giving a file back may take a while."""

    released = 0
    open_s = 0.0

    async def open(self, ino: int, flags: int) -> object:
        await trio.sleep(self.open_s)
        return object()

    async def release(self, handle: object) -> None:
        await trio.sleep(0.01)
        self.released += 1


@pytest.mark.parametrize("open_s", [0.0, 2 * reopening.KEPT_S])
async def test_who_does_not_come_is_not_waited_for_for_ever(
    open_s: float, autojump_clock: trio.testing.MockClock
) -> None:
    files = Files()
    files.open_s = open_s
    kept = reopening.Reopening(files, trio.current_time)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(kept.run)
        for count in (1, 2):
            kept.stale(7)
            assert await kept.keeps(7, SimpleNamespace(ino=5, mode=0o100600))
            await trio.sleep(reopening.KEPT_S - 1)
            assert files.released == count - 1 and kept
            await trio.sleep(reopening.LOOK_S + 2)
            assert files.released == count and not kept
        nursery.cancel_scope.cancel()


async def test_threads_without_a_number_do_not_give_back_each_others_files(
    autojump_clock: trio.testing.MockClock,
) -> None:
    files = Files()
    kept = reopening.Reopening(files, trio.current_time)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(kept.run)
        kept.stale(0)
        for ino in range(reopening.UNSEEN_MAX + 1):
            await kept.opened(0)
            assert not files.released
            assert await kept.keeps(0, SimpleNamespace(ino=ino, mode=0o100600))
        assert files.released == 1
        await trio.sleep(reopening.KEPT_S + 3 * reopening.LOOK_S)
        assert files.released == reopening.UNSEEN_MAX + 1 and not kept
        nursery.cancel_scope.cancel()
