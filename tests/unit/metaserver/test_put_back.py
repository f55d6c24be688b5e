"""Members whose disks are put back to snapshots that were taken at different moments."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import trio

from metadata import api
from metadata.store.layout import DIFFERS
from node.rpc.client import Connection
from node.wire.errors import Code, FsError
from tests.unit.metaserver.test_alone import recover
from tests.unit.metaserver.world import Session, World, make, without_a_thread, world


async def work_and_stop(made: World, prefix: bytes, changes: int, *numbers: int) -> None:
    await made.start(*numbers)
    session = await Session.open(made)
    for number in range(changes):
        await session.do(make(b"%s%d" % (prefix, number)))
    await trio.sleep(1)
    for number in numbers:
        await made.running[number].stop()


def is_refusal(error: FsError) -> bool:
    return error.code is Code.STATE_DIFFERS and "members were put back" in error.detail


async def test_a_member_ends_whose_leader_lacks_what_it_has_committed(
    tmp_path: Path, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would confirm entries that it does not have, and then take none: the cluster would pass for healthy, and stand
    still when another member fails. Nobody else has the late files, so it must tell how to keep them."""
    monkeypatch.setattr("trio.to_thread.run_sync", without_a_thread)
    with pytest.RaisesGroup(pytest.RaisesExc(FsError, check=is_refusal), flatten_subgroups=True):
        async with world(tmp_path, 3, start=False) as made:
            await work_and_stop(made, b"early", 1, 1, 2, 3)
            for number in 1, 2:
                shutil.copytree(tmp_path / f"metadata-{number}", tmp_path / f"snapshot-{number}")
            await work_and_stop(made, b"late", 10, 1, 2, 3)
            for number in 1, 2:
                shutil.rmtree(tmp_path / f"metadata-{number}")
                (tmp_path / f"snapshot-{number}").rename(tmp_path / f"metadata-{number}")
            for _ in range(4):  # beyond the terms of the third, or that might win, and the audit would end the two
                await work_and_stop(made, b"other", 0, 1, 2)
            await made.start(1, 2, 3)
            await trio.sleep(5)
    marker = tmp_path / "metadata-3" / DIFFERS
    advice = marker.read_text()
    assert f"remove {marker}" in advice and "one that has not stopped" in advice, advice
    marker.unlink()
    async with world(tmp_path, 3, start=False) as made:
        await made.start(3)
        await recover(made, 3)
        session = await Session.open(made)
        assert isinstance(await session.look(b"late9"), api.AttrResult)


async def ask_knowing(made: World, known: bytes, request: api.RenewSession) -> None:
    """As a mount that connects again."""
    (member,), cluster = made.config.members, made.config.cluster_id_bytes
    connection = Connection(made.transport, member.address, api.CATALOGUE, cluster_id=cluster, known=lambda: known)
    await made.nursery.start(connection.run)
    await made.leader()
    await trio.sleep(1)
    await connection.call(request)


@pytest.mark.parametrize("lacking", [0, 1, 2])
async def test_a_mount_is_refused_by_a_copy_that_lacks_any_entry(
    tmp_path: Path, autojump_clock: object, monkeypatch: pytest.MonkeyPatch, lacking: int
) -> None:
    """The first entry of the next leader takes the place of one that is lost, and comes before its mark."""
    monkeypatch.setattr("trio.to_thread.run_sync", without_a_thread)
    async with world(tmp_path) as made:
        session = await Session.open(made)
        await trio.sleep(2)
        shutil.copytree(tmp_path / "metadata-1", tmp_path / "copy")
        for number in range(lacking):
            await session.do(make(b"%d" % number))
        renewal = api.RenewSession(session.ident)
        known = (await made.ask(renewal)).standing
        await made.running[1].crash()
        shutil.rmtree(tmp_path / "metadata-1")
        (tmp_path / "copy").rename(tmp_path / "metadata-1")
        await made.start(1)
        if lacking:
            with pytest.raises(FsError, match="put back to an earlier state"):
                await ask_knowing(made, known, renewal)
        else:
            await ask_knowing(made, known, renewal)
            await ask_knowing(made, known[:24], renewal)  # as an earlier release has told it


async def test_a_mount_goes_on_whose_entry_has_left_the_log(
    tmp_path: Path, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trio.to_thread.run_sync", without_a_thread)
    async with world(tmp_path, trailing=5) as made:
        session = await Session.open(made)
        renewal = api.RenewSession(session.ident)
        known, node = (await made.ask(renewal)).standing, made.parts(1).node
        index = node.machine.applied
        for number in range(20):
            await session.do(make(b"%d" % number))
        await made.until(lambda: node.stable.store.first_index() > index + 1)
        await ask_knowing(made, known, renewal)
