"""A recall of a leader that has been deposed: its successor holds nobody back until that is acknowledged.

Mounts, leases and the service are the real ones, see ``test_leases``.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from typing import Any
from unittest import mock

import pytest
import trio

from fusefs.client.volume import Volume
from metadata import api
from node.wire.types import ROOT_INO

from .test_leases import Truth, with_two_mounts
from .test_pages import Remembering
from .test_recalls import Slow
from .test_shared_writes import looked_at


async def elect(truth: Truth, *mounts: Volume) -> None:
    """Return when all have named the term of another leader."""
    truth.elect()
    for mount in mounts:
        await mount._session.renew()
    assert not truth.leasing.table.in_grace


def test_a_recall_of_a_deposed_leader_lets_no_page_stay() -> None:
    """It would go with the journal, and arrive before what the owner under the new leader has written earlier."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        table = truth.leasing.table
        table._cool_s = 0.0
        handle, attr = await first.create(ROOT_INO, b"f", 0o600, os.O_RDWR, 0, 0)
        await first.fsync(handle)
        late = api.Recall(*table.recall(first._session.id, (attr.ino,)))
        await elect(truth, first, second)
        theirs = await second.open(attr.ino, os.O_RDWR)
        await second.getattr(attr.ino)
        await second.write(theirs, 0, b"one")
        assert theirs.file.exclusive
        first.caches(Slow())
        first.pushed(1, late)
        await first.write(handle, 0, b"two", paged=True)
        await first.fsync(handle)
        assert bytes(await second.read(theirs, 0, 5)) == b"two"

    with_two_mounts(scene)


class Mapping(Remembering):
    async def forget_all(self) -> None:
        await self.forget(())


@pytest.mark.parametrize("answered", ["before", "after"])
def test_a_page_that_a_recall_has_let_pass_does_not_outlast_its_leader(answered: str) -> None:
    """The mount has no leases when it is read, and the recall waits for chunk servers to take another file."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, theirs = await looked_at(truth, first, second)
        session, kernel = first._session, Mapping()
        ask, asked, arrives = session._leader.call, trio.Event(), trio.Event()

        async def for_long(inos: Collection[int]) -> None:
            await trio.sleep_forever()

        async def late(request: object, *arguments: object) -> object:
            answer = await ask(request, *arguments)
            if isinstance(request, api.Read) and not asked.is_set():
                asked.set()
                await arrives.wait()
            return answer

        async def fill() -> None:
            kernel.page = bytes(await first.read(handle, 0, 5, held=True))

        first.caches(kernel)
        surrender, session.recalls._surrender = session.recalls._surrender, for_long
        first.pushed(1, api.Recall(*truth.leasing.table.recall(session.id, (handle.ino,))))
        session.leases.drop_all()  # as when a connection breaks
        await trio.sleep(0.1)
        session.recalls._surrender, session._leader.call = surrender, late
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fill)
            await asked.wait()
            if answered == "after":
                await elect(truth, first, second)
            arrives.set()
        assert kernel.page == b"old"
        if answered == "before":
            await elect(truth, first, second)
        await second.write(theirs, 0, b"new")
        assert kernel.page is None

    with_two_mounts(scene)


def test_leases_of_its_successor_do_not_cover_the_acknowledgement_to_a_deposed_leader() -> None:
    """What was recalled may have been brought to the successor."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        late = api.Recall(*truth.leasing.table.recall(first._session.id, (ROOT_INO,)))
        await elect(truth, first, second)
        await first.getattr(ROOT_INO)
        with mock.patch.object(truth, "serve", wraps=truth.serve) as serve:
            first.pushed(1, late)
            await trio.sleep(1.0)
        requests = [call.args[0].request for call in serve.call_args_list]
        assert [one.covered for one in requests if isinstance(one, api.Recalled)] == [False]

    with_two_mounts(scene)


def test_a_removed_file_is_not_shown_as_it_was_before_the_next_leader_has_let_another_change_it() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1000.0
        ino = (await second.mknod(ROOT_INO, b"f", 0o100600, 0, 0, 0)).ino
        await second.syncfs()
        for volume in (first, second):
            await volume.lookup(ROOT_INO, b"f")
        session = first._session
        change = session.change

        async def late(*arguments: Any, **how: Any) -> Any:
            await elect(truth, first, second)
            await second.setattr(ino, mode=0o400)
            return await change(*arguments, **how)

        with mock.patch.object(session, "change", late):
            await first.unlink(ROOT_INO, b"f")
        assert (await first.getattr(ino)).mode == 0o100400

    with_two_mounts(scene)


def test_nor_is_what_was_written_after_such_a_change_laid_over_an_answer_from_before() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        handle, attr = await first.create(ROOT_INO, b"f", 0o600, os.O_RDWR, 0, 0)
        await first.fsync(handle)
        session = first._session
        ask = session._leader.call

        async def late(request: object, *arguments: Any) -> object:
            answer = await ask(request, *arguments)
            if isinstance(request, api.Read):
                session._leader.call = ask
                await elect(truth, first, second)
                await second.setattr(attr.ino, mode=0o640)
                await session.read(api.GetAttr(attr.ino), own=True)
                await first.write(handle, 0, b"x")
                assert session.written(attr.ino)
            return answer

        await elect(truth, first, second)
        session._leader.call = late
        seen = await first.getattr(attr.ino)
        assert (seen.mode & 0o777, seen.size) in [(0o600, 0), (0o640, 0), (0o640, 1)]

    with_two_mounts(scene)
