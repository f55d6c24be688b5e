"""What users may do where the kernel has decided by what another mount has changed since."""

from __future__ import annotations

import errno
import os
import stat
from types import SimpleNamespace
from typing import Any

import pyfuse3
import pytest
import trio

from fusefs.client.fileio import CAPABILITY
from fusefs.mount.operations import Operations
from fusefs.mount.rights import TO_EXECUTE
from metadata import acl
from node.wire.types import ROOT_INO
from tests.shortage import no_descriptors
from tests.unit.client.world import World
from tests.unit.mount.test_operations import FakeDropper, fields

USER = SimpleNamespace(uid=1000, gid=100, pid=os.getpid(), umask=0)
FILE = stat.S_IFREG


@pytest.mark.parametrize(
    ("directory", "mode", "uid", "gid", "opens"),
    [
        (0o777, FILE | 0o600, 1000, 7, True),
        (0o777, FILE | 0o660, 7, 100, True),
        (0o777, FILE | 0o666, 7, 7, True),
        (0o777, FILE | 0o400, 1000, 100, False),
        (0o777, FILE | 0o664, 7, 7, False),
        (0o1777, FILE | 0o666, 7, 7, False),
        (0o777, stat.S_IFIFO | 0o666, 1000, 100, False),
    ],
)
async def test_who_comes_second_to_make_a_file_gets_it_only_if_he_may(
    directory: int, mode: int, uid: int, gid: int, opens: bool
) -> None:
    world = World()
    async with world.mount() as first, world.mount() as second:
        await first.setattr(ROOT_INO, mode=directory)
        made = await first.mknod(ROOT_INO, b"f", mode, 0, uid, gid)
        operations = Operations(second, FakeDropper())
        creating = operations.create(ROOT_INO, b"f", 0o600, os.O_RDWR | os.O_TRUNC, USER)
        if opens:
            info, entry = await creating
            await operations.release(info.fh)
            assert entry.st_ino == made.ino
        else:
            with pytest.raises(pyfuse3.FUSEError) as refused:
                await creating
            assert (refused.value.errno, await first.getattr(made.ino)) == (errno.ESTALE, made)


@pytest.mark.parametrize("flags", [0, os.O_APPEND], ids=["buffered", "append"])
async def test_setuid_goes_before_anything_is_written(flags: int, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    async with world.mount() as first, world.mount(leases=False) as second:
        ino = (await first.mknod(ROOT_INO, b"f", FILE | 0o4777, 0, 0, 0)).ino
        operations = Operations(second, FakeDropper())
        operations.paged = lambda: False
        await operations.lookup(ROOT_INO, b"f", USER)
        info = await operations.open(ino, os.O_RDWR | flags, USER)
        if not flags:  # as the kernel does before a write to its pages
            await operations.setattr(ino, pyfuse3.EntryAttributes(), fields(), None, USER)
        write, modes = second.write, []

        async def watched(*arguments: Any, **more: Any) -> int:
            modes.append((await first.getattr(ino)).mode)
            return await write(*arguments, **more)

        monkeypatch.setattr(second, "write", watched)
        await operations.write(info.fh, 0, b"x")
        await operations.release(info.fh)
        assert modes == [FILE | 0o777]


@pytest.mark.parametrize("here", [False, True], ids=["by the service", "under a lease"])
@pytest.mark.parametrize("call", ["unlink", "rmdir", "move", "replace"])
@pytest.mark.parametrize("right", [None, "file", "directory", "capability", "not sticky"])
async def test_a_sticky_directory_keeps_what_the_kernel_has_not_seen(
    here: bool, call: str, right: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fusefs.mount.handlers.names.may_override", lambda *_: right == "capability")
    world = World()
    async with world.mount(leases=here) as volume:
        mode = 0o777 if right == "not sticky" else 0o1777
        top = (await volume.mkdir(ROOT_INO, b"top", mode, USER.uid if right == "directory" else 0, 0)).ino
        kind = stat.S_IFDIR if call == "rmdir" else FILE
        theirs = await volume.mknod(top, b"x", kind | 0o700, 0, USER.uid if right == "file" else 7, 7)
        await volume.mknod(top, b"mine", FILE | 0o600, 0, USER.uid, USER.gid)
        operations = Operations(volume, FakeDropper())
        if call in ("unlink", "rmdir"):
            calling = getattr(operations, call)(top, b"x", USER)
        else:
            old, new = (b"x", b"y") if call == "move" else (b"mine", b"x")
            calling = operations.rename(top, old, top, new, 0, USER)
        if right:
            await calling
        else:
            with pytest.raises(pyfuse3.FUSEError) as refused:
                await calling
            assert (refused.value.errno, (await volume.lookup(top, b"x")).ino) == (errno.EPERM, theirs.ino)
    world.check()


@pytest.mark.parametrize("call", ["rmdir", "rename"])
@pytest.mark.parametrize("moved", [0, 1, 2], ids=["removed", "moved", "moved twice"])
async def test_the_kernel_takes_no_directory_for_dead_that_has_only_moved(call: str, moved: int) -> None:
    world = World()
    async with world.mount() as first, world.mount() as second:
        operations = Operations(second, FakeDropper())
        await operations.mkdir(ROOT_INO, b"made", 0o777, USER)
        await operations.mkdir(ROOT_INO, b"new", 0o777, USER)
        await operations.rename(ROOT_INO, b"made", ROOT_INO, b"d", 0, USER)
        await (first.rename(ROOT_INO, b"d", ROOT_INO, b"old") if moved else first.rmdir(ROOT_INO, b"d"))
        await first.mkdir(ROOT_INO, b"d", 0o777, 0, 0)
        arguments = (ROOT_INO, b"d", USER) if call == "rmdir" else (ROOT_INO, b"new", ROOT_INO, b"d", 0, USER)
        if moved:
            with pytest.raises(pyfuse3.FUSEError) as refused:
                await getattr(operations, call)(*arguments)
            assert refused.value.errno == errno.ESTALE
            await operations.lookup(ROOT_INO, b"d", USER)  # as the kernel does then
        if moved > 1:  # it would hand another ESTALE to the program
            await first.rename(ROOT_INO, b"d", ROOT_INO, b"older")
            await first.mkdir(ROOT_INO, b"d", 0o777, 0, 0)
        await getattr(operations, call)(*arguments)
    world.check()


async def test_two_may_take_capabilities_at_once() -> None:
    world = World()
    async with world.mount(leases=False) as first, world.mount(leases=False) as second:
        ino = (await first.mknod(ROOT_INO, b"f", FILE | 0o777, 0, 0, 0)).ino
        await first.setxattr(ino, CAPABILITY, b"some")
        handles = [(volume, await volume.open(ino, os.O_WRONLY)) for volume in (first, second)]
        async with trio.open_nursery() as nursery:
            for volume, handle in handles:
                nursery.start_soon(volume.strip, handle, 0, bool)
        for volume, handle in handles:
            await volume.release(handle)
        assert await first.listxattr(ino) == []


async def test_a_truncation_is_under_way_until_capabilities_are_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    async with World().mount() as volume:
        operations = Operations(volume, FakeDropper())
        ino = (await operations.mknod(ROOT_INO, b"f", FILE | 0o644, 0, USER)).st_ino
        getxattr, cutting = volume.getxattr, []

        async def watched(ino: int, name: bytes) -> bytes:
            cutting.append(operations.mappable.cutting(ino))
            return await getxattr(ino, name)

        monkeypatch.setattr(volume, "getxattr", watched)
        await operations.setattr(ino, pyfuse3.EntryAttributes(), fields("size"), None, USER)
        assert cutting == [True]


@pytest.mark.parametrize(
    ("mode", "named", "flags", "allowed"),
    [
        (0o604, None, os.O_RDONLY, True),
        (0o600, None, os.O_RDONLY, False),
        (0o604, None, os.O_RDWR, False),
        (0o604, None, os.O_RDONLY | os.O_TRUNC, False),
        (0o701, None, TO_EXECUTE, True),
        (0o704, None, TO_EXECUTE, False),
        (0o660, acl.Entry(acl.USER, 6, USER.uid), os.O_RDWR, True),
        (0o640, acl.Entry(acl.USER, 6, USER.uid), os.O_RDWR, False),
        (0o664, acl.Entry(acl.USER, 0, USER.uid), os.O_RDONLY, False),
        (0o666, acl.Entry(acl.GROUP, 4, USER.gid), os.O_WRONLY, False),
        (0o602, None, None, True),
        (0o604, None, None, False),
    ],
)
async def test_rights_that_were_changed_elsewhere_are_checked_again(
    mode: int, named: acl.Entry | None, flags: int | None, allowed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel has asked, and gone by what it knew before. No ``flags``: truncate(2)."""
    monkeypatch.setattr("fusefs.mount.rights.may_override", lambda *_: False)
    world = World()
    async with world.mount() as first, world.mount() as second:
        ino = (await first.mknod(ROOT_INO, b"f", FILE | 0o777, 0, 7, 4_000_000)).ino
        operations = Operations(second, FakeDropper())
        await operations.lookup(ROOT_INO, b"f", USER)
        if named:
            rest = [acl.Entry(tag, 0, 0) for tag in (acl.USER_OBJ, acl.GROUP_OBJ, acl.MASK, acl.OTHER)]
            await first.setxattr(ino, acl.ACCESS, acl.encode(sorted([named, *rest])))
        await first.setattr(ino, mode=mode, size=10)
        await operations.getattr(ino, USER)
        try:
            if flags is None:
                await operations.setattr(ino, pyfuse3.EntryAttributes(), fields("size"), None, USER)
            else:
                await operations.release((await operations.open(ino, flags, USER)).fh)
            assert allowed
        except pyfuse3.FUSEError as refused:
            assert (allowed, refused.errno, (await first.getattr(ino)).size) == (False, errno.EACCES, 10)


@pytest.mark.parametrize("call", ["open", "chmod", "unlink"])
async def test_a_lack_of_descriptors_gives_nobody_more_rights(call: str) -> None:
    """Groups and capabilities are read from /proc, and who cannot be found there is believed."""
    async with World().mount() as volume:
        top = (await volume.mkdir(ROOT_INO, b"top", 0o1777, 0, 0)).ino
        ino = (await volume.mknod(top, b"f", FILE | 0o777, 0, 7, 4_000_000)).ino
        operations = Operations(volume, FakeDropper())
        await operations.lookup(top, b"f", USER)
        await volume.setattr(ino, mode=0o660)
        await operations.getattr(ino, USER)
        wanted = pyfuse3.EntryAttributes()
        wanted.st_mode = FILE | 0o666
        with pytest.raises(pyfuse3.FUSEError), no_descriptors():
            if call == "open":
                await operations.open(ino, os.O_RDWR, USER)
            elif call == "chmod":
                await operations.setattr(ino, wanted, fields("mode"), None, USER)
            else:
                await operations.unlink(top, b"f", USER)
        assert (await volume.lookup(top, b"f")).mode == FILE | 0o660


@pytest.mark.parametrize("mode", [0o2666, 0o6666])
async def test_nor_does_it_leave_setuid_or_setgid_in_a_file_that_was_written(mode: int) -> None:
    async with World().mount(leases=False) as volume:
        ino = (await volume.mknod(ROOT_INO, b"f", FILE | mode, 0, 7, 4_000_000)).ino
        handle, operations = await volume.open(ino, os.O_WRONLY), Operations(volume, FakeDropper())
        with no_descriptors():
            await operations.strip(handle, USER.uid, USER.pid)
        assert (await volume.getattr(ino)).mode == FILE | 0o666
