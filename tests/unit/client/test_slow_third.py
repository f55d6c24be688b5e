"""Three mounts: the second has a file recalled, the first brings mapped pages for that, and the third is slow to
forget. The service answers what is brought at once, so nothing that a program waits for may end with that."""

from __future__ import annotations

import os
from collections.abc import Collection

import pytest
import trio

from fusefs.client.handles import Handle
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume

from .test_leases import Link, Truth, with_two_mounts
from .test_recalls import Slow
from .test_shared_writes import looked_at, recalled


class Slower(Slow):
    """One that shows what it has for five seconds after a recall."""

    async def forget(self, inos: Collection[int]) -> None:
        self.at_work += 1
        await trio.sleep(5.0)
        self.at_work -= 1


async def another(truth: Truth, ino: int, options: ClientOptions) -> tuple[Volume, Handle]:
    """One more mount, which has read the file."""
    truth.links.append(Link(truth, len(truth.links)))
    volume = await truth.links[-1].mount(options)
    handle = await volume.open(ino, os.O_RDWR)
    assert bytes(await volume.read(handle, 0, 5)) == b"old"
    return volume, handle


@pytest.mark.parametrize("change", ["cut", "mode"])
def test_a_change_behind_pages_for_a_recall_returns_when_all_have_forgotten(change: str) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, _ = await looked_at(truth, first, second)
        assert bytes(await first.read(handle, 0, 5)) == b"old"
        third, theirs = await another(truth, handle.ino, ClientOptions())
        first.caches(Slow())
        third.caches(kernel := Slower())
        async with recalled(first, second, handle.ino):
            await first.write(handle, 0, b"new", paged=True)
            assert handle.file.late
            await (first.setattr(handle.ino, size=1) if change == "cut" else first.setattr(handle.ino, mode=0o400))
            assert not kernel.at_work, "the third mount still shows what was before"
        assert bytes(await third.read(theirs, 0, 5)) == (b"n" if change == "cut" else b"new")

    with_two_mounts(scene)
