"""Dirty bytes that the kernel was shown while no lease covered them: it forgets them once they are committed."""

from __future__ import annotations

import os

import pytest
import trio

from fusefs.client.volume import Volume
from metadata import api
from node.wire.types import ROOT_INO

from .test_leases import Call, Truth, with_two_mounts
from .test_recalls import Slow


@pytest.mark.parametrize("alone", [True, False])
def test_the_kernel_forgets_after_each_commit_only_while_no_recall_is_to_come(alone: bool) -> None:
    """Commits of the journal wait for nothing. So it would never be done, and nobody could ask the service."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, attr = await first.create(ROOT_INO, b"a", 0o644, os.O_RDWR, 0, 0)
        await first.syncfs()
        if not alone:
            truth.leasing.table._cool_s = 1000.0
            await second.open(attr.ino, os.O_RDWR)
            await second.setattr(attr.ino, mode=0o600)
        session, serve = first._session, truth.serve
        kernel = session.recalls.kernel = Slow()

        async def store() -> None:
            await first.write(handle, 0, b"page", paged=True)

        def stay_dirty(call: Call) -> None:
            if isinstance(call.request, api.Submit):
                truth.nursery.start_soon(store)
            serve(call)

        truth.serve = stay_dirty
        await store()
        session.leases.drop_all()
        await first.read(handle, 0, 4)
        assert handle.file.uncovered
        if alone:
            await first.getattr(attr.ino)
        for _ in range(3):
            await first.fsync(handle)
            await trio.sleep(1.5)
        await first.fsync(handle)
        assert handle.file.private == alone and handle.file.uncovered != alone
        assert not (alone and kernel.at_work)

    with_two_mounts(scene)
