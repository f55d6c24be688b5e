"""A handler's own question may be what finds the session ended. Its change is not made under the next one then."""

from __future__ import annotations

import errno
import os
from typing import Any

import pyfuse3
import pytest

from fusefs.mount.operations import Operations
from metadata import acl
from node.wire.types import ROOT_INO
from tests.unit.client.test_next_session import put, take_lock
from tests.unit.client.world import World, contents
from tests.unit.mount.test_operations import FakeDropper, fields
from tests.unit.mount.test_rights import USER


@pytest.mark.parametrize("call", ["open", "truncate", "setfacl", "chmod", "unlink"])
async def test_nothing_is_changed_after_such_a_question(call: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("names", "attributes"):  # he is refused as no owner at first, and tries again
        monkeypatch.setattr(f"fusefs.mount.handlers.{module}.may_override", lambda *_: True)
    world = World()
    async with world.mount() as volume, world.mount() as other:
        ino = await put(other, b"f", b"theirs")
        await other.setattr(ROOT_INO, mode=0o1777)
        before = await other.setattr(ino, uid=USER.uid if call == "setfacl" else 7)
        operations = Operations(volume, FakeDropper())
        volume.locking.on_lost = operations.misled.lost
        await take_lock(volume)
        session, getattr_ = volume._session.id, volume.getattr

        async def too_late(ino: int) -> Any:
            world.expire(session)
            await volume._session.renew()
            return await getattr_(ino)

        monkeypatch.setattr(volume, "getattr", too_late)
        wanted = pyfuse3.EntryAttributes()
        wanted.st_size, wanted.st_mode = 0, 0o600
        calls = {
            "open": lambda: operations.open(ino, os.O_WRONLY | os.O_TRUNC, USER),
            "truncate": lambda: operations.setattr(ino, wanted, fields("size"), None, USER),
            "setfacl": lambda: operations.setxattr(ino, acl.ACCESS, b"", USER),
            "chmod": lambda: operations.setattr(ino, wanted, fields("mode"), None, USER),
            "unlink": lambda: operations.unlink(ROOT_INO, b"f", USER),
        }
        with pytest.raises(pyfuse3.FUSEError) as refused:
            await calls[call]()
        assert (refused.value.errno, await other.lookup(ROOT_INO, b"f")) == (errno.EIO, before)


@pytest.mark.parametrize("call", ["open", "truncate"])
async def test_nor_where_that_finds_the_file_before_lost(
    call: str, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """As `cp -r` over an older copy, which would end with 0 and a gap."""
    world = World(alone=True)
    async with world.mount() as volume:
        first, second = await put(volume, b"a", b"old"), await put(volume, b"b", b"old")
        await volume.syncfs()
        operations = Operations(volume, FakeDropper())
        volume.losses.on_unheard = operations.complaints.gaps.lost
        volume._session.journal.delay_s = 1000.0
        info = await operations.open(first, os.O_WRONLY | os.O_TRUNC, USER)
        await operations.write(info.fh, 0, b"new")
        await operations.flush(info.fh)
        await operations.release(info.fh)
        world.expire(volume._session.id)
        getattr_ = volume.getattr

        async def too_late(ino: int) -> Any:
            await volume._session.renew()
            return await getattr_(ino)

        monkeypatch.setattr(volume, "getattr", too_late)
        wanted = pyfuse3.EntryAttributes()
        wanted.st_size = 0
        calls = {
            "open": lambda: operations.open(second, os.O_WRONLY | os.O_TRUNC, USER),
            "truncate": lambda: operations.setattr(second, wanted, fields("size"), None, USER),
        }
        with pytest.raises(pyfuse3.FUSEError) as refused:
            await calls[call]()
        assert refused.value.errno == errno.EIO
        assert [await contents(volume, ino) for ino in (first, second)] == [b"old", b"old"]
        await calls[call]()  # one error is enough
