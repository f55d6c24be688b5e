"""One metadata member put together: its directory, its sockets, its peers, its node and what it serves.

Start: the log is recovered (``recovery``) before a socket is bound, so whoever is bound serves what it has. A member
that has no log yet binds first and introduces itself to the others; only then does it begin its log.
Stop: no new requests, leadership handed over where somebody can take it, what runs is answered, then state and log are
made durable.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random, SystemRandom
from typing import Optional

import trio

from metadata.api import (
    CATALOGUE,
    ChangeMembers,
    Elected,
    GetStatus,
    LocksGranted,
    MemberStatus,
    Recall,
    ServerRecord,
    StatusReply,
)
from metadata.raft.core import Config, RawNode, Role
from metadata.raft.log import LogForked
from metadata.raft.messages import ConfState
from metadata.server import wire
from metadata.server.alone import go_on_alone
from metadata.server.audits import Audits
from metadata.server.backups import Backups
from metadata.server.collector import Collector
from metadata.server.duty import NodeGroup
from metadata.server.epoch_age import kept_in
from metadata.server.healer import Healer
from metadata.server.leader import Leader
from metadata.server.leasing import Leasing
from metadata.server.locking import LockNotices
from metadata.server.lineage import admit
from metadata.server.membership import Membership, lacks_state
from metadata.server.mover import Mover
from metadata.server.node import Hooks, Node
from metadata.server.outbound import ChunkServers
from metadata.server.peers import Peers
from metadata.server.pins import FilePins
from metadata.server.recovery import Recovery, replace_or_recover
from metadata.server.roster import came_later, roster
from metadata.server.service import Service
from metadata.server.snapshots import Receiver, wanted
from metadata.server.stable import Stable
from metadata.server.status import Reporter, role_of
from metadata.state.command import encode_command
from metadata.state.machine import Machine, Outcome
from metadata.store import layout
from metadata.store.disk import Disk, read_file, write_file
from metadata.store.layout import MemberDirectory
from metadata.store.snapshot import SnapshotCopy
from node.host.cluster import ClusterConfig, Member
from node.host.identity import certainly_gone
from node.host.keys import client_security, process_keys, server_security
from node.host.logging import get_logger
from node.host.paths import is_ours
from node.rpc.client import Connection
from node.rpc.link import AnyTransport
from node.rpc.security import AllowList, Guests
from node.rpc.server import Call, Server
from node.wire.errors import Code, FsError
from node.wire.limits import LAST_ANSWERS_S, LOG_TRAILING_ENTRIES, RAFT_TICK_S, READ_ROUNDS_MAX
from storage.api import CATALOGUE as STORAGE

log = get_logger(__name__)

PERSONS_MIN = 1000  # numbers of users: below are those of services
DYNAMIC_USERS = range(61184, 65535)  # services as well, by systemd's DynamicUser, and nobody
INCARNATION = "INCARNATION"  # which life of the directory this is; made before the member introduces itself
PEERS = "PEERS"
EPOCH_AGE = "EPOCH_AGE"  # for how long this member has seen the epoch of garbage collection; may be lost
# Stale at any other member
_LEADER_KNOWS = ("servers_alive", "heal_under_way", "lost_blocks", "moving_stuck", "under_replicated_unsure")
_LOOK_S = 0.01
_UNFORESEEN = SystemRandom()


@dataclass(frozen=True, slots=True)
class Place:
    """Which member a process is, and where its files are."""

    config: ClusterConfig
    path: Path  # of cluster.toml
    own: Member
    data: Path


class MetadataMember:
    """A member for one life of its process. ``report`` is told the role whenever it changes.
    ``random`` draws its election time-outs. ``alone``: it removes all others as it starts (``server.alone``)."""

    def __init__(
        self,
        place: Place,
        transport: AnyTransport,
        disk: Disk,
        *,
        report: Callable[[str], None] = lambda _: None,
        tick: Callable[[], None] = lambda: None,
        wall_ns: Callable[[], int] = time.time_ns,
        random: Random = _UNFORESEEN,
        trailing: int = LOG_TRAILING_ENTRIES,
        alone: bool = False,
    ) -> None:
        self.place = place
        self.parts: Optional[Parts] = None  # until it has a log
        self._guests: dict[bool, Guests] = {}  # of the two servers, by whether it is for members only
        self._transport = transport
        self._disk = disk
        self._report = report
        self._tick = tick
        self._wall_ns = wall_ns
        self._random = random
        self._trailing = trailing
        self._data = str(place.data)
        self._alone = alone
        self._serving = trio.CancelScope()
        pins = FilePins(disk, f"{self._data}/{PEERS}")
        self.peers = Peers(place.own.id, self._incarnation(), pins, place.config.members, connect=self._connect)
        self.server = self._make_server(place.own.address)
        self.peer_server = self._make_server(place.own.peer_address, members_only=True)
        for method in CATALOGUE:
            self.server.register(method, self._handle)
        self.peers.register(self.peer_server)
        self.peers.on_new = self._let_in

    # --- making ----------------------------------------------------------------------------------------------

    def _incarnation(self) -> bytes:
        if layout.exists(self._disk, self._data):
            return bytes.fromhex(layout.read_identity(self._disk, self._data).incarnation)
        path = f"{self._data}/{INCARNATION}"
        if not self._disk.exists(path):
            write_file(self._disk, path, os.urandom(16))
        return read_file(self._disk, path)

    def _make_server(self, address: str, *, members_only: bool = False) -> Server:
        place = self.place
        security = server_security(place.config, place.path, place.own.name, members_only=members_only)
        if security.allowed is not None:
            allowed = AllowList(security.allowed)
            security, self._guests[members_only] = replace(security, allowed=allowed), Guests(allowed)
        return Server(self._transport, address, cluster_id=place.config.cluster_id_bytes, security=security)

    def _let_in(self) -> None:
        """Members or chunk servers have come after cluster.toml, or are gone again."""
        members = [peer.member.public_key for peer in self.peers.peers.values()]
        servers = [one.public_key for one in self.parts.introduced] if self.parts is not None else []
        for members_only, guests in self._guests.items():
            guests.name(members if members_only else members + servers)

    def _connect(self, other: Member) -> Connection:
        place = self.place
        keys = process_keys(place.config, place.path, place.own.name)
        security = client_security(place.config, keys, other.public_key)
        return Connection(
            self._transport,
            other.peer_address,
            wire.CATALOGUE,
            cluster_id=place.config.cluster_id_bytes,
            security=security,
        )

    def _connect_server(self, record: ServerRecord) -> Connection:
        place = self.place
        keys = process_keys(place.config, place.path, place.own.name)
        public_keys = {server.address: server.public_key for server in place.config.servers}
        security = client_security(place.config, keys, record.public_key or public_keys.get(record.address, ""))
        cluster_id = place.config.cluster_id_bytes
        return Connection(self._transport, record.address, STORAGE, cluster_id=cluster_id, security=security)

    # --- life ------------------------------------------------------------------------------------------------

    async def run(
        self, stopping: trio.Event, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until ``stopping``, or until it ``is_to_be_alone``. ``started()`` when the log is recovered or begun
        and the sockets are bound; without a log only where it has to wait for others, who may take hours."""
        with self._fit_to_serve(), ExitStack() as opened:
            if layout.exists(self._disk, self._data):
                opened.enter_context(self._opened())
            else:
                layout.check_vacant(self._disk, self._data)  # before anybody is told that this member is ready
            async with trio.open_nursery() as nursery:
                for server in (self.peer_server, self.server):
                    await nursery.start(server.run)
                await nursery.start(self.peers.run)
                if waits := self.parts is None and await self._has_to_wait():
                    task_status.started()
                    nursery.start_soon(self._attend_forming, stopping, nursery.cancel_scope)
                if (parts := self.parts) is None:
                    await self._form()
                    parts = opened.enter_context(self._opened())
                if not waits:
                    task_status.started()
                await nursery.start(parts.receiver.run)
                await nursery.start(parts.node.run)
                await nursery.start(parts.leader.run)
                nursery.start_soon(parts.leasing.run)
                await nursery.start(parts.backups.run)
                await nursery.start(parts.chunk_servers.run)
                age_path = f"{self._data}/{EPOCH_AGE}"
                await nursery.start(parts.collector.run, opened.enter_context(kept_in(self._disk, age_path)))
                await nursery.start(parts.mover.run)
                await nursery.start(parts.healer.run)
                with self._serving:
                    await stopping.wait()
                await parts.finish()
                nursery.cancel_scope.cancel()

    @property
    def node(self) -> Optional[Node]:
        return None if self.parts is None else self.parts.node

    @property
    def is_to_be_alone(self) -> bool:
        """Whether an operator has asked for that: it takes a new start."""
        return self._serving.cancel_called

    @contextmanager
    def _fit_to_serve(self) -> Iterator[None]:
        """Raise STATE_DIFFERS where this member's state is not that of the others: at the time, and at every start from
        then on, because it must not come back by itself."""
        path = f"{self._data}/{layout.DIFFERS}"
        if self._disk.exists(path):
            raise FsError(Code.STATE_DIFFERS, read_file(self._disk, path).decode(errors="replace").strip())
        try:
            yield
        except Exception as error:
            self._note_difference(error)
            raise

    def _note_difference(self, error: Exception) -> None:
        """Keep it durably that this member's state is wrong, if that is what ended it."""
        if isinstance(error, ExceptionGroup):
            for part in error.exceptions:
                self._note_difference(part)
        if not isinstance(error, FsError) or error.code is not Code.STATE_DIFFERS:
            return
        path = f"{self._data}/{layout.DIFFERS}"
        replace_it = replace_or_recover("one that has not stopped")
        advice = f"It does not serve again with this data: {replace_it}"
        if isinstance(error.__cause__, LogForked):  # nothing is wrong with its state: only a person can choose
            advice = (
                "It may be the only one that has some acknowledged changes, whose blocks the others will delete. To "
                f"keep those, and lose what only the others have: end all mounts and members, remove {path}, start "
                f"this member alone, and `fusefs member recover` it. To give them up: {replace_it}"
            )
        error.detail = f"{self.place.own.name} has stopped: {error.detail}. {advice}"
        log.critical("the state differs", reason=error.detail)
        write_file(self._disk, path, f"{error.detail}\n".encode())

    async def _has_to_wait(self) -> bool:
        """Whether those who are there are too few for this member to begin its log."""
        with trio.move_on_after(1.0):  # refused at once by whoever is there: then the start has failed
            await self.peers.admitted()
        if self.peers.awaited:
            log.info("waiting for the other members before the first log is begun", members=self.peers.awaited)
        return bool(self.peers.awaited)

    async def _form(self) -> None:
        """Begin this member's log, once it is known that it may and with what membership."""
        members = tuple(member.id for member in self.place.config.members)
        await self.peers.admitted()
        layout.create(
            self._disk,
            self._data,
            cluster_id=self.place.config.cluster_id_bytes,
            member=self.place.own.id,
            incarnation=self.peers.incarnation,
            conf=None if self.peers.joins else self.peers.first or ConfState(tuple(sorted(members))),
        )

    async def _attend_forming(self, stopping: trio.Event, scope: trio.CancelScope) -> None:
        """Until there is a Ready loop: tick in its place, as the others may take hours, and stop when asked to."""
        while self.parts is None:
            if stopping.is_set():
                scope.cancel()
            self._tick()
            await trio.sleep(RAFT_TICK_S)

    @contextmanager
    def _opened(self) -> Iterator[Parts]:
        """Open directory, log and state, and build on them; close them durably at the end."""
        config = self.place.config
        with layout.open_member(self._disk, self._data, cluster_id=config.cluster_id_bytes) as directory:
            if directory.identity.member != self.place.own.id:
                raise FsError(
                    Code.FOREIGN_CLUSTER,
                    f"{self._data} is the data of member {directory.identity.member}, not of {self.place.own.name} "
                    f"(member {self.place.own.id}): give each member its own --data, and a new one an empty one",
                )
            recovery = Recovery(self._disk, directory, config, self._wall_ns, alone=self._alone)
            stable, backups = recovery.open(self._trailing)
            with closing(stable), recovery.serving(doubtful=backups.doubtful):
                if self._alone:
                    go_on_alone(stable, self.place.own.id, self._wall_ns())
                self.parts = parts = Parts(
                    self.place, self._disk, directory, stable, backups, self.peers, self.server, let_in=self._let_in,
                    connect=self._connect_server, report=self._report, tick=self._tick, wall_ns=self._wall_ns,
                    random=self._random, alone=self._serving.cancel,
                )  # fmt: skip
                self._let_in()
                with closing(parts.receiver):
                    yield parts
                    stable.commit()

    # --- serving ---------------------------------------------------------------------------------------------

    def _handle(self, call: Call) -> None:
        """Take any request for the service. Until there is one, only GetStatus is answered."""
        if (parts := self.parts) is not None:
            if not call.known or admit(call, parts.node, parts.node.machine):
                parts.service.handle(call)
        elif isinstance(call.request, GetStatus):
            own = self.place.own
            call.reply(StatusReply(MemberStatus(own.id, own.name, own.address, "candidate", 0, 0, 0, 0, 0)))
        elif isinstance(call.request, ChangeMembers) and call.request.action == "recover":  # it needs no leader
            raise lacks_state(self.place.own.name)
        else:
            raise FsError(Code.NOT_LEADER, f"member {self.place.own.id} waits for the others")

    def unready(self) -> Optional[str]:
        """Why this member cannot take part in its work, None when it can."""
        if self.node is None:
            return "waiting for the other members"
        if self.node.full:
            return "the disk is full"
        core = self.node.core  # a learner never campaigns, so it remembers a leader however long that one is silent
        silent = self.node.role is not Role.LEADER and core.election_elapsed > core.timeout() + core.patience
        return "no leader" if silent or not self.node.leader else None

    def statistics(self) -> dict[str, float]:
        """Counters and gauges of all parts."""
        return {**self.peers.statistics(), **(self.parts.statistics() if self.parts is not None else {})}


class Parts:
    """All that a member builds on its log and state, and what these parts tell each other. Its member runs them."""

    def __init__(
        self, place: Place, disk: Disk, directory: MemberDirectory, stable: Stable, backups: Backups, peers: Peers,
        server: Server, *, let_in: Callable[[], None], connect: Callable[[ServerRecord], Connection],
        report: Callable[[str], None], tick: Callable[[], None], wall_ns: Callable[[], int], random: Random,
        alone: Callable[[], None],
    ) -> None:
        config = place.config
        self.backups = backups
        self._place, self._peers, self._server, self._let_in = place, peers, server, let_in
        self._report, self._tick = report, tick
        self._members = {member.id: member for member in config.members}
        machine = Machine(stable.engine, config.metadata.inode_cache_bytes)
        self.introduced = machine.introduced  # the chunk servers that are let in
        if machine.formatted and machine.cluster != config.cluster_id_bytes:
            raise FsError(Code.FOREIGN_CLUSTER, f"{place.data}: holds the volume of cluster {machine.cluster.hex()}")
        core = RawNode(
            Config(
                place.own.id,
                applied=stable.applied,
                async_storage=True,
                forward_proposals=False,
                read_rounds=READ_ROUNDS_MAX,
            ),
            stable.store,
            random.randrange,
        )
        self.receiver = receiver = Receiver(
            disk,
            directory.spool_path,
            wants=lambda meta: wanted(core.log, meta),
            load=stable.engine.load,
        )
        hooks = Hooks(
            send=peers.send,
            tick=self._on_tick,
            role=self._on_role,
            lead=self._lead,
            loaded=receiver.take,
            installed=receiver.discard,
            members=self._take_members,
        )
        self.node = node = Node(core, stable, machine, hooks)
        self.audits = audits = Audits(node, machine, peers.send_digest)
        self.leader = leader = Leader(
            node,
            machine,
            config,
            wall_ns=wall_ns,
            owner=volume_owner(place.path),
            audits=None if backups.doubtful else audits,  # an entry that meets the damage would end each start
            members=lambda: reporter.roster(),
            gone=certainly_gone,
        )
        self.leasing = leasing = Leasing(node, machine, self._push)
        leasing.fences(leader.fence)
        leasing.expires = leader.expires
        notices = LockNotices(leasing.push)

        def applied(outcome: Outcome) -> None:
            leasing.applied(outcome)
            notices.applied(outcome)

        hooks.applied = applied
        reporter: Reporter = Reporter(node, machine, leader, leasing, place.own, lambda: self._members)
        configured, tcp = max(member.id for member in config.members), config.transport == "tcp"
        self.membership = membership = Membership(node, peers, lambda: self._members, configured, alone, tcp=tcp)
        self._make_duties(connect, wall_ns)
        healer = self.healer
        leader.reported, leader.orders_for = healer.reported, healer.orders_for
        leader.process_at = self.chunk_servers.process_at
        reporter.under_replicated, reporter.uncompared = healer.under_replicated, healer.uncompared
        self.service = Service(
            node,
            machine,
            leader,
            reporter,
            leasing,
            wall_ns=wall_ns,
            change_members=membership.change,
            collect_garbage=self.collector.handle,
            healing=healer.handle,
        )
        peers.on_digest = audits.heard
        peers.refounded = lambda: len(machine.foundings) > 1
        hooks.audited = audits.applied
        self._take_members()
        peers.attach(
            node,
            stable.store.first_conf,
            later=lambda member: came_later(member, stable.directory, stable.conf),
            standing=lambda: wire.Standing(stable.applied, stable.conf) if stable.conf.voters else None,
            source=stable.view,
            receiver=receiver,
            lost=lambda: stable.store.damaged,
            new_copy=lambda: SnapshotCopy(disk, directory.copy_path),
        )

    def _make_duties(self, connect: Callable[[ServerRecord], Connection], wall_ns: Callable[[], int]) -> None:
        """Make all that calls chunk servers while this member leads."""
        node, leader, options = self.node, self.leader, self._place.config.metadata
        group = NodeGroup(node, lambda kind, body: encode_command(kind, wall_ns(), body))
        self.chunk_servers = ChunkServers(connect)
        common = group, node.machine, lambda: leader.fleet, self.chunk_servers.call
        self.collector = Collector(*common, interval_s=options.gc_interval, doubtful=self.backups.doubtful)
        self.mover = Mover(*common, now_s=lambda: node.running_s)
        self.healer = Healer(
            *common,
            now_s=lambda: node.running_s,
            noout_s=options.noout,
            ask_s=options.compare,
            unused=lambda: leader.unused,
        )

    def _take_members(self) -> None:
        """The log has told who the members are: know them, let them in, remember which life of each may vote."""
        stable = self.node.stable
        self._members = roster(self._place.config.members, stable.directory, stable.conf)
        for record in stable.directory.members:
            known = self._peers.pins.get(record.member)
            if record.incarnation and record.member != self._place.own.id and known != record.incarnation:
                known = self._pin(record.member, record.incarnation)
            if known and record.incarnation and known != record.incarnation:
                log.error("a member's data is not what the log says", member=record.member, name=record.name)
        if stable.directory.highest:
            self._peers.update(self._members, stable.directory.highest)
        self._let_in()

    def _pin(self, member: int, incarnation: bytes) -> bytes:
        """As ``Pins.pin``; where the disk is full the next greeting does it, and the two do not talk before."""
        try:
            return self._peers.pins.pin(member, incarnation)
        except FsError as error:
            if error.code is not Code.NO_SPACE:
                raise
            log.error("disk full: a new member is not known here yet", member=member, reason=error.detail)
            return b""

    def _push(self, peer: bytes, message: Recall | LocksGranted) -> bool:
        return self._server.notify(peer, message, CATALOGUE)

    def _lead(self) -> None:
        self.leasing.begin()
        self.leader.begin()
        self._server.announce(Elected(self.leasing.table.term), CATALOGUE)

    def _on_role(self) -> None:
        node = self.node
        if node.role is not Role.LEADER:
            self.leasing.end()
            self.chunk_servers.forget()
        self._report(f"{role_of(node)}, term {node.core.term}")

    def _on_tick(self) -> None:
        self._tick()
        self._peers.watch()
        self.node.core.distance = self._peers.distance.look()
        if self.node.machine.introduced is not self.introduced:
            self.introduced = self.node.machine.introduced
            self._let_in()
        try:
            if self.node.core.log.snapshot is None and self.receiver.discard_abandoned(self.node.running_s):
                self.node.stable.engine.unload()
        except OSError as error:  # as for want of a descriptor; the next load or start removes what is left
            log.warning("an abandoned snapshot stays", reason=str(error))
        self.leasing.look_after()
        self.membership.look_after()

    async def finish(self) -> None:
        """Hand over, answer what runs."""
        node = self.node
        self._server.drain()
        heir = self.membership.succession.heir()
        if heir:
            log.info("handing leadership over", to=heir)
            node.core.transfer_leader(heir)
            node.wake()
        for _ in range(int(LAST_ANSWERS_S / _LOOK_S)):
            if not (heir and node.role is Role.LEADER) and not self._server.in_flight:
                break
            await trio.sleep(_LOOK_S)

    def statistics(self) -> dict[str, float]:
        found: dict[str, float] = {}
        parts = self.node, self.service, self.leader, self.collector, self.mover, self.healer, self.audits, self.backups
        for part in (self.node.machine, *parts):
            found |= part.statistics()
        if self.node.settled:
            return found | {"under_replicated_blocks": self.healer.under_replicated()}
        return {name: value for name, value in found.items() if name not in _LEADER_KNOWS}


def volume_owner(cluster_path: Path) -> tuple[int, int]:
    """Who owns the root directory of a new volume: the person who starts the cluster, root for a service account. Whose
    cluster.toml it is counts as a person whatever his number: root could not enter a mount of his to hand it over."""
    uid, gid = os.geteuid(), os.getegid()
    person = (uid >= PERSONS_MIN and uid not in DYNAMIC_USERS) or (uid != 0 and is_ours(cluster_path))
    return (uid, gid) if person else (0, 0)
