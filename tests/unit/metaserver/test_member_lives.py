"""Seeded lives of whole members, with their directories, LMDB and greetings: what the simulator leaves out.

Members are added, promoted and removed, stopped and cut off; they are killed or lose power, also between any two
changes of their files; their disks run full, fail a sync, or read nothing for a moment; and all but one may find their
logs or their states damaged. Each life has only some of these, so that what is rare in the mix of all is common in one
(Groce et al., "Swarm Testing", 2012).
"""

from __future__ import annotations

import math
import os
import shutil
from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from unittest import mock

import pytest
import trio

from metadata import api
from metadata.server.member import PEERS
from metadata.server.node import Node
from metadata.server.roster import members_of
from metadata.store.disk import RealDisk
from metadata.store.log import LogStore
from metadata.store.scan import segment_numbers, segment_path
from node.host.cluster import Member
from node.wire.errors import Code, FatalDiskError, FsError
from tests.harness import LONG, seed
from tests.seeded import run_seeded, seeds
from tests.unit.metaserver.moody import INJECTED, MoodyDisk
from tests.unit.metaserver.world import Running, Session, World, make, without_a_thread, world

LIVES = 1000 if LONG else 3
STEPS = 30
MEMBERS_MAX = 5
SETTLE_S = 90.0
SEGMENT_BYTES = (2048, 65_536)


class Life:
    """``made``: the names that were acknowledged."""

    def __init__(self, number: int, made: World) -> None:
        self.rng = Random(number)
        self.world = made
        self.disks = {number: MoodyDisk() for number in range(1, STEPS + MEMBERS_MAX)}
        made.disks.update(self.disks)
        made.trailings.update({number: self.rng.choice((1, 5, 50_000)) for number in self.disks})
        self.made: list[bytes] = []
        self.names = 0
        self.flipped: set[Path] = set()

    async def live(self) -> None:
        kinds: list[Callable[[], Awaitable[None]]] = [
            self.wait, self.end_one, self.end_one, self.end_all, self.revive, self.revive, self.cut, self.fill,
            self.blind, self.break_disk, self.mend, self.transfer, self.add, self.promote, self.remove, self.replace,
            self.rot, self.rot, self.rot_alone, self.rot_alone, self.doom, self.doom_all, self.stumble,
        ]  # fmt: skip
        kinds = [self.write, self.revive, *self.rng.sample(kinds, self.rng.randrange(2, len(kinds)))]
        await self.revive()
        await self.write()
        for _ in range(STEPS):
            step = self.rng.choice(kinds)
            self.say(step.__name__)
            await step()
        await self.settle()
        await self.check()
        await self.end_all()
        await self.settle()
        await self.check()

    def say(self, what: str) -> None:
        print(f"{trio.current_time():8.2f} {what}")

    # --- processes --------------------------------------------------------------------------------------------

    def any_member(self) -> Member:
        member = self.rng.choice(self.world.config.members)
        self.say(f"  {member.id}")
        return member

    def is_down(self, number: int) -> bool:
        running = self.world.running.get(number)
        return running is None or running.ended.is_set()

    def node(self, number: int) -> Node | None:
        return None if self.is_down(number) else self.world[number].node

    async def start(self, member: Member) -> None:
        made = self.world
        try:
            whole = made.make(member.id)
        except (FsError, FatalDiskError) as error:
            assert INJECTED in str(error)
            self.bury(member)
            return
        running = made.running[member.id] = Running(whole)
        started = trio.Event()
        made.nursery.start_soon(self.serve, running, started)
        await started.wait()

    async def serve(self, running: Running, started: trio.Event) -> None:
        """A member may end of what its disk refuses; of nothing else."""
        number = running.member.place.own.id
        try:
            await running.run(started)
        except* FsError as errors:
            self.say(f"  {number} ends: {errors!r}")
            if errors.subgroup(lambda error: isinstance(error, FsError) and INJECTED not in error.detail):
                raise
        self.bury(running.member.place.own)

    def bury(self, member: Member) -> None:
        """Leave of a member that was killed what its disk may have."""
        disk, data = self.disks[member.id], self.world.path / member.name
        if disk.changes_left <= 0:
            disk.changes_left = math.inf
            _remove_seal(data)
            power = self.rng.random() < 0.5
            self.say(f"  {member.id} {'loses power' if power else 'is killed'}")
            if power:
                disk.lose_power(data, self.rng)

    async def end(self, number: int, vouching: Container[int] = ()) -> None:
        """Stop or kill a member. One of ``vouching`` gets to close its log either way."""
        if self.is_down(number):
            return
        running = self.world.running[number]
        if self.rng.random() < 0.5:
            await running.stop()
        elif number in vouching:
            await running.crash()
            _remove_seal(self.world.path / running.member.place.own.name)
        else:
            self.disks[number].changes_left = 0
            await running.crash()

    async def doom(self) -> None:
        self.disks[self.any_member().id].changes_left = self.rng.randrange(self.rng.choice((4, 16, 64)))

    async def doom_all(self) -> None:
        """Several end in the middle of the same work."""
        for member in self.world.config.members:
            self.disks[member.id].changes_left = self.rng.randrange(12)
        await self.rng.choice((self.write, self.write, self.add, self.promote, self.remove, self.transfer))()

    async def stumble(self) -> None:
        """Those that do not run are killed again and again while they start, or soon after."""
        for member in self.world.config.members:
            for _ in range(3):
                if self.is_down(member.id):
                    self.disks[member.id].changes_left = self.rng.randrange(40)
                    await self.start(member)
                    await self.wait()

    async def end_one(self) -> None:
        await self.end(self.any_member().id)

    async def end_all(self, vouching: Container[int] = ()) -> None:
        for member in self.world.config.members:
            await self.end(member.id, vouching)

    async def revive(self) -> None:
        for member in self.world.config.members:
            if self.is_down(member.id):
                await self.start(member)

    # --- work and weather -------------------------------------------------------------------------------------

    async def write(self) -> None:
        with trio.move_on_after(5), suppress(FsError):
            session = await Session.open(self.world)
            for _ in range(self.rng.choice((1, 3, 12))):
                self.names += 1
                name = b"%d" % self.names
                if isinstance((await session.do(make(name)))[0], api.Made):
                    self.made.append(name)
            await self.world.ask(api.CloseSession(session.ident))

    async def wait(self) -> None:
        await trio.sleep(self.rng.choice((0.05, 1.2, 3)))

    async def cut(self) -> None:
        self.world.transport.cut(self.any_member().peer_address)

    async def fill(self) -> None:
        self.disks[self.any_member().id].full = True

    async def blind(self) -> None:
        self.disks[self.any_member().id].blind = True

    async def break_disk(self) -> None:
        self.disks[self.any_member().id].broken = True

    async def mend(self) -> None:
        for member in self.world.config.members:
            self.world.transport.heal(member.peer_address)
        for disk in self.disks.values():
            disk.mend()

    # --- the operator -----------------------------------------------------------------------------------------

    async def insist(self, change: Callable[[int], Awaitable[None]], number: int) -> None:
        """Until it is made or refused; with everything well, if it takes that."""
        for _ in range(3):
            with trio.move_on_after(5):
                try:
                    return await change(number)
                except FsError as error:
                    self.say(f"  {error}")
                    if error.code not in (Code.NO_SPACE, Code.MEMBER_FULL):
                        return None
            await self.mend()
            await self.revive()
            await trio.sleep(0.1)  # room is noticed at a tick
        raise AssertionError(f"no answer to {change.__name__} {number}")

    async def transfer(self) -> None:
        with trio.move_on_after(3), suppress(FsError):
            await self.world.ask(api.ChangeMembers("transfer", self.any_member().name))

    async def add(self) -> None:
        if len(self.world.config.members) < MEMBERS_MAX:
            await self.insist(self.world.add, max(self.world.connections) + 1)

    async def promote(self) -> None:
        await self.insist(self.world.promote, self.world.config.members[-1].id)

    async def remove(self) -> None:
        await self.insist(self.world.remove, self.any_member().id)

    async def replace(self) -> None:
        await self.add()
        await self.settle()
        await self.promote()
        await self.remove()

    # --- rot --------------------------------------------------------------------------------------------------

    async def rot(self) -> None:
        """When all have everything: one member finds something damaged while the others go on, or several do after
        everything has ended. One voter is spared."""
        await self.settle()
        members = self.world.config.members
        stables = [node.stable for member in members if (node := self.node(member.id))]
        # Else the first of two voters takes itself for the only one, and refuses to start.
        await self.world.until(lambda: all(stable.store.snapshot().conf == stable.conf for stable in stables))
        await self.settle()
        node = self.node(members[0].id)
        assert node is not None
        spared = self.rng.choice(node.stable.conf.voters)
        others = [member for member in members if member.id != spared]
        victims = self.rng.sample(others, self.rng.randint(min(1, len(others)), len(others)))
        kinds = (self.flip_log, self.flip_peers, _cut_state, _remove_state, _remove_directory)
        damages = {member.id: self.rng.choice(kinds) for member in victims}
        # Nobody can tell a rotten last record from a torn one (Alagappan et al., FAST 2018).
        vouching = {number for number, damage in damages.items() if damage == self.flip_log}
        if len(victims) == 1 and len(node.stable.conf.voters) > 2:
            await self.end(victims[0].id, vouching)
        else:
            for running in self.world.running.values():
                running.scope.cancel()
            await self.end_all(vouching)
        for member in victims:
            damage = damages[member.id]
            self.disks[member.id].unsynced.clear()  # what rots is on the disk
            self.say(f"  {member.id} {damage.__name__}")
            damage(self.world.path / member.name)

    async def rot_alone(self) -> None:
        """The only voter loses its state, at any time after it has come to have a backup, or a whole log."""
        await self.settle()
        first = self.world.config.members[0]
        node, backups = self.node(first.id), self.world.parts(first.id).backups
        assert node is not None
        if node.stable.conf.has_only(first.id):
            await self.world.until(lambda: backups.protected and not node.full, SETTLE_S)
            for step in self.rng.choices((self.write, self.wait), k=self.rng.randrange(5)):
                await step()
            await self.end(first.id)
            self.rng.choice((_cut_state, _remove_state, _remove_directory))(self.world.path / first.name)

    def flip_log(self, data: Path) -> None:
        path = str(data / "log")
        self.flip(Path(segment_path(path, self.rng.choice(segment_numbers(RealDisk(), path)))))

    def flip_peers(self, data: Path) -> None:
        if data not in self.flipped:  # the first flip may have hit the name of the checksum
            self.flipped.add(data)
            self.flip(data / PEERS)

    def flip(self, file: Path) -> None:
        content = bytearray(file.read_bytes())
        content[self.rng.randrange(len(content.rstrip(b"\0")))] ^= 1 << self.rng.randrange(8)
        file.write_bytes(content)

    # --- what must be -----------------------------------------------------------------------------------------

    def agreed(self) -> bool:
        nodes = [self.node(member.id) for member in self.world.config.members]
        if not all(node is not None and not node.stable.store.damaged for node in nodes):
            return False
        here = [node for node in nodes if node is not None]
        leaders = [node for node in here if node.settled]
        return bool(leaders) and all(node.stable.applied == leaders[0].core.log.last for node in here)

    async def settle(self) -> None:
        """Everything is well from now on: all members come to have everything."""
        await self.mend()
        for _ in range(int(SETTLE_S / 0.25)):
            await self.revive()
            if self.agreed():
                break
            await trio.sleep(0.25)
        else:
            raise AssertionError(f"no agreement: {[self.describe(member.id) for member in self.world.config.members]}")
        numbers = [member.id for member in self.world.config.members]
        nodes = [node for node in map(self.node, numbers) if node is not None]
        assert len({node.machine.digest() for node in nodes}) == 1
        assert len({(node.stable.conf, node.stable.directory) for node in nodes}) == 1
        assert members_of(nodes[0].stable.conf) == set(numbers)

    def describe(self, number: int) -> object:
        node = self.node(number)
        return node and (number, node.role, node.core.term, node.stable.applied, node.core.log.last, node.stable.conf)

    async def check(self) -> None:
        session = await Session.open(self.world)
        for name in self.made:
            assert isinstance(await session.look(name), api.AttrResult), name
        await self.world.ask(api.CloseSession(session.ident))


def _remove_seal(data: Path) -> None:
    for seal in data.glob("state/*-seal"):
        seal.unlink()


def _cut_state(data: Path) -> None:
    (state,) = (data / "state").glob("*.mdb")
    os.truncate(state, 4096)


def _remove_state(data: Path) -> None:
    (state,) = (data / "state").glob("*.mdb")
    state.unlink()


def _remove_directory(data: Path) -> None:
    shutil.rmtree(data / "state")


def live(number: int, path: Path) -> None:
    random = Random(number)

    async def main() -> None:
        async with world(path, random.choice((1, 3, 3)), start=False) as made:
            made.random = random
            await Life(number, made).live()

    path.mkdir()
    with (
        mock.patch("trio.to_thread.run_sync", without_a_thread),
        mock.patch.object(LogStore, "open", partial(LogStore.open, segment_bytes=SEGMENT_BYTES[number % 2])),
    ):
        run_seeded(number, main)
    shutil.rmtree(path)


@pytest.mark.timeout(3600 if LONG else 300)
def test_lives(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first = seed("lives of members")
    for number in seeds(first, LIVES):
        capsys.readouterr()  # only the story of the last one is of interest
        print(f"SEED={number}")
        live(number, tmp_path / "cluster")
