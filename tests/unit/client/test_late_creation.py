"""A file is made, and the answer is lost for seconds while another mount goes on."""

from __future__ import annotations

import os

import trio

from fusefs.client.volume import Volume
from metadata import api
from node.wire.limits import SESSION_RENEW_S
from node.wire.types import ROOT_INO

from .test_giving_back import lose, never
from .test_leases import Truth, with_two_mounts
from .test_recalls import look_after


def test_a_file_that_others_remove_before_its_maker_has_heard_of_it_is_opened() -> None:
    """Told STALE, the kernel would ask again, and one open(2) would make two files."""

    async def play(truth: Truth, first: Volume, second: Volume) -> None:
        truth.nursery.start_soon(look_after, truth)

        async def remove() -> None:
            await trio.sleep(1)
            await second.unlink(ROOT_INO, b"f")
            await trio.sleep(2 * SESSION_RENEW_S)
            lose(truth.links[0], never, never)

        lose(truth.links[0], never, lambda one: isinstance(one, api.Submit) and type(one.ops[0]) is api.Make)
        truth.nursery.start_soon(remove)
        handle, _ = await first.create(ROOT_INO, b"f", 0o644, os.O_RDWR | os.O_EXCL, 0, 0)
        await first.write(handle, 0, b"mine")
        await first.fsync(handle)
        assert bytes(await first.read(handle, 0, 9)) == b"mine" and not (await first.getattr(handle.ino)).nlink
        await first.release(handle)
        await trio.sleep(2 * SESSION_RENEW_S)
        assert isinstance(truth.world.machine.query((api.GetAttr(handle.ino),))[0], api.Failed)

    with_two_mounts(play)
