"""What only the leader does: end silent sessions, keep the chunk servers' map, free in paces, format a new volume.

All that it remembers begins with its election and ends with it. Sessions and servers get their whole patience from
there, measured by the leader's own running time: stamps of two machines are never compared, and time in which this
process did not run is held against nobody (rule 7). Whatever changes the state is an entry like any other, decided
again in apply, so a duty proposed twice does no harm.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Optional

import msgspec
import trio

from metadata.api import ClusterMap, MemberAddress, Result, ServerRecord, TableRow, VolumeStat
from metadata.server.audits import Audits
from metadata.server.fleet import Fleet
from metadata.server.node import Node
from metadata.server.tables import Tables
from metadata.state.command import (
    Begin,
    CommandKind,
    ExpireSession,
    FenceSession,
    Format,
    IntroduceServer,
    Reclaim,
    RegisterServer,
    SetServerState,
    SetTime,
    encode_command,
)
from metadata.state.machine import Machine, Outcome
from node.host.cluster import ClusterConfig, machine_of
from node.host.logging import get_logger
from node.rpc.server import Call
from node.wire.errors import Code, FsError
from node.wire.limits import (
    DUTY_STEP_S,
    EPOCH_BELIEVED_MAX,
    LEADER_DUTY_S,
    LOG_DATA_STATE_BYTES,
    RECLAIM_ROWS,
    ROOM_BYTES_MAX,
    ROOM_MARGIN_BYTES,
    SESSION_EXPIRY_S,
    SESSION_LEASE_S,
    TIME_AHEAD_MAX_NS,
)
from storage.api import Heartbeat, HeartbeatReply, Order, Report, ServerAddress, ServerStatus, place_of

log = get_logger(__name__)

CAPACITY_GRAIN = 64  # a smaller change of a disk's size is not worth an entry


class Leader:
    """Duties of a leadership; inert while this member does not lead. ``owner``: (uid, gid) of a new volume's root."""

    def __init__(
        self,
        node: Node,
        machine: Machine,
        config: ClusterConfig,
        *,
        wall_ns: Callable[[], int],
        owner: tuple[int, int] = (0, 0),
        audits: Optional[Audits] = None,
        members: Callable[[], tuple[MemberAddress, ...]] = tuple,
        gone: Callable[[str], bool] = lambda process: False,
    ) -> None:
        self._node = node
        self._machine = machine
        self._config = config
        self._wall_ns = wall_ns
        self._owner = owner
        self._audits = audits
        self._members = members
        self._gone = gone
        self._sessions: dict[int, float] = {}  # when each was last heard of, in the leader's running time
        self._mark: Optional[int] = None  # of this leadership, until it is in the log
        self._tables = Tables(machine)
        self._reclaim_rows = RECLAIM_ROWS // 8  # it is not known yet how fast they are read
        self._pending: set[object] = set()  # duties whose entry is on its way: one at a time of each
        self.fleet = self._new_fleet(0.0)
        self.reported: Callable[[int, Sequence[Report]], None] = lambda server, reports: None
        self.orders_for: Callable[[int], tuple[Order, ...]] = lambda server: ()
        self.process_at: Callable[[ServerRecord], bytes] = lambda record: b""
        self._doubles: dict[int, float] = {}  # chunk servers that were met at a second place, and when first
        self._counts = {"expired": 0, "registered": 0, "tables": 0, "reclaims": 0}

    def _new_fleet(self, now_s: float) -> Fleet:
        config = self._config
        replicas = self._machine.replicas or config.replicas  # the volume keeps what it was made with
        return Fleet(
            now_s, replicas=replicas, expected=len(config.servers), silent_after_s=config.metadata.silent,
            strategy=config.metadata.placement,
        )

    # --- the duties ------------------------------------------------------------------------------------------

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Look after the duties every LEADER_DUTY_S until cancelled."""
        task_status.started()
        while True:
            await trio.sleep(LEADER_DUTY_S)
            self.look_after()

    def begin(self) -> None:
        """This member leads and holds all that earlier leaders acknowledged."""
        now_s = self._node.running_s
        self._pending.clear()
        if self._audits is not None:
            self._audits.begin(now_s)
        self._sessions = {session.id: now_s for session in self._machine.sessions()}
        self.fleet = self._new_fleet(now_s)
        self._mark = self._wall_ns() if self._machine.formatted else None
        self._follow_sockets()
        self.look_after()

    def _follow_sockets(self) -> None:
        """Sockets move with the cluster's directory. Where that was copied, the original's servers answer at the old
        paths, for the same stores: mounts would read what the copy lacks there, and write where it is collected."""
        here = {server.name: server.address for server in self._config.servers if server.address.startswith("ipc://")}
        for old in self._machine.servers():
            if not old.note and old.address.startswith("ipc://") and here.get(old.name, old.address) != old.address:
                self._register_at(old, old, here[old.name])

    def look_after(self) -> None:
        """Do what is due."""
        if not self._node.settled:
            return
        if not self._machine.formatted:
            self._format()
            return
        now_s = self._node.running_s
        if self._mark is not None:
            self._propose("begin", CommandKind.BEGIN, Begin(self._mark), self._begun)
        ahead_ns = self._machine.time_ns - self._wall_ns()
        if ahead_ns > TIME_AHEAD_MAX_NS and self._propose("time", CommandKind.SET_TIME, SetTime()):
            log.warning("the time is set back: a clock was ahead, or this one is behind", by_s=ahead_ns // 10**9)
        self._expire_sessions(now_s)
        self._watch_servers(now_s)
        self._update_table(now_s)
        self._reclaim()
        audit = self._audits.due(now_s) if self._audits is not None else None
        if audit is not None:
            self._propose("audit", CommandKind.AUDIT, audit)

    def _begun(self, outcome: Optional[Outcome], error: Optional[FsError]) -> None:
        if error is None:
            self._mark = None

    def _format(self) -> None:
        if "format" not in self._pending:
            uid, gid = self._owner
            log.info("formatting the volume", replicas=self._config.replicas, uid=uid, gid=gid)
            body = Format(self._config.cluster_id_bytes, self._config.replicas, uid, gid, founded_ns=self._wall_ns())
            self._propose("format", CommandKind.FORMAT, body)

    def _propose(
        self,
        duty: object,
        kind: CommandKind,
        body: msgspec.Struct,
        then: Optional[Callable[[Optional[Outcome], Optional[FsError]], None]] = None,
    ) -> bool:
        """Put a duty's entry into the log unless one is on its way; return whether that was done. Failing is no matter:
        it comes up again."""
        if duty in self._pending:
            return False

        def done(outcome: Optional[Outcome], error: Optional[FsError]) -> None:
            self._pending.discard(duty)
            if then is not None:
                then(outcome, error)

        self._pending.add(duty)
        try:
            self._node.propose(encode_command(kind, self._wall_ns(), body), done)
        except FsError as error:
            done(None, error)
            return False
        return True

    # --- sessions --------------------------------------------------------------------------------------------

    def heard_session(self, session: int) -> None:
        """A session showed that it lives."""
        if session in self._sessions:
            self._sessions[session] = self._node.running_s

    def _expire_sessions(self, now_s: float) -> None:
        known = self._sessions
        self._sessions = {session.id: known.get(session.id, now_s) for session in self._machine.sessions()}
        for session, heard_s in self._sessions.items():
            if now_s - heard_s > SESSION_EXPIRY_S and self._expire(session):
                log.warning("session expired", session=session, silent_s=round(now_s - heard_s, 1))
        for record in self._machine.sessions():
            if record.process and self._gone(record.process) and self._expire(record.id):
                log.warning("session ended: its process is gone", session=record.id, mount=record.mount)

    def _expire(self, session: int) -> bool:
        proposed = self._propose(("expire", session), CommandKind.EXPIRE_SESSION, ExpireSession(session))
        self._counts["expired"] += proposed
        return proposed

    def expires(self, session: int) -> bool:
        """Whether the entry that ends a session is on its way, or may be before a lease that begins now has ended."""
        now_s = self._node.running_s
        silent_s = now_s - self._sessions.get(session, now_s)
        return ("expire", session) in self._pending or silent_s > SESSION_EXPIRY_S - SESSION_LEASE_S

    def fence(self, session: int) -> None:
        """Break a session's leases in the log (rule 1)."""
        self._propose(("fence", session), CommandKind.FENCE_SESSION, FenceSession(session))

    def room_bytes(self) -> int:
        """What a session may acknowledge before it is durable, so that all of it finds room (rule 13)."""
        free_bytes = self.volume().free_bytes - ROOM_MARGIN_BYTES
        return max(0, min(free_bytes // (2 * max(1, len(self._sessions))), ROOM_BYTES_MAX))

    def log_room_bytes(self) -> int:
        """What commits may bring along: nothing where chunk servers may not have room for all that the state can hold
        of it, so that who writes hears of a full disk."""
        if self.volume().free_bytes < LOG_DATA_STATE_BYTES:
            return 0
        return max(0, self._machine.logged_room_bytes)

    # --- chunk servers ---------------------------------------------------------------------------------------

    def heartbeat(self, call: Call) -> None:
        """A chunk server reports: note it, or register it first where it is new or has changed in more than size."""
        if not self._node.settled:
            raise self._node.not_leader()
        if not self._machine.formatted:
            raise FsError(Code.RETRY, "the volume is not formatted yet")
        request: Heartbeat = call.request
        status = request.status
        if status.pg_epoch > max(EPOCH_BELIEVED_MAX, self._machine.pg_epoch):  # the healer would go beyond it
            raise FsError(Code.INVALID, f"there has been no placement table of epoch {status.pg_epoch}")
        record = self._machine.server_of(status.uuid)
        ours = request.founded_ns in self._machine.foundings if request.founded_ns else record is not None
        if status.blocks and not ours:  # they would be dropped, or collected
            raise FsError(
                Code.STATE_DIFFERS,
                f"{status.name or status.address} holds {status.blocks} blocks of another volume than the metadata "
                "service has: is the disk of a member not mounted, or was it not when these were written?",
            )
        if record is not None and record.address != status.address:
            self._check_alone(status, record)
        elif record is not None and (there := self.process_at(record)) and there != call.incarnation:
            # Others would drop what only this one has fetched, and nobody can read.
            raise FsError(Code.RETRY, f"another process answers at {record.address}: is this host a copy of that one?")
        if record is not None and record.note:
            self._check_vacant(status)
        wanted = self._registration(status, record)
        if record is not None and _same(record, wanted):
            if abs(record.capacity_bytes - wanted.capacity_bytes) > record.capacity_bytes // CAPACITY_GRAIN:
                # It is heard meanwhile: what has taken its room may have filled this member's disk, too
                self._propose(("register", status.uuid), CommandKind.REGISTER_SERVER, wanted)
            self._note(call, record.server, request)
        elif ("register", status.uuid) in self._pending:
            raise FsError(Code.RETRY, "the registration is on its way")
        else:
            then = partial(self._registered, call, record.public_key if record is not None else "")
            if record is not None:
                self._change_places(record, wanted)
            self._propose(("register", status.uuid), CommandKind.REGISTER_SERVER, wanted, then)

    def _check_alone(self, status: ServerStatus, record: ServerRecord) -> None:
        """Raise while a process at the place that a store is known to be at may live: where its directory was copied
        there are two, and what one of them takes would count as what the other one has."""
        beat, now_s = self.fleet.beats.get(record.server), self._node.running_s
        since_s = self._doubles.pop(record.server, now_s)
        if beat is None or not beat.alive:
            return
        if now_s - since_s > self.fleet.silent_after_s:
            since_s = now_s  # that was another time
        if beat.heard_s > since_s:
            raise FsError(
                Code.STATE_DIFFERS,
                f"{status.name or status.address} has a copy of the data of {record.name}, which runs: remove the "
                "copy, and it comes as an empty server",
            )
        self._doubles[record.server] = since_s
        raise FsError(Code.RETRY, f"{record.name} has these data, and was heard a moment ago")

    def _check_vacant(self, status: ServerStatus) -> None:
        """Raise while another store serves where a drained or lost one says it is. That may still run on a host whose
        name was given away, and would put the other one out (``_retire_namesakes``)."""
        for other in self._machine.servers():
            if other.address == status.address and other.state != "out" and other.server not in self.fleet.unreached():
                if self.fleet.alive(other.server) or self.fleet.unknown(other.server, self._node.running_s):
                    raise FsError(Code.RETRY, f"this store is out, and {other.name} serves at {other.address} now")

    def _change_places(self, record: ServerRecord, wanted: RegisterServer) -> None:
        """A known store takes the place of another one, name and address: their disks were exchanged. The other one is
        not gone, as it is where an empty store comes; until it says otherwise, it is where this one was."""
        for other in self._machine.servers():
            if other.server != record.server and not other.note and _place(other) == _place(wanted):
                log.warning("chunk servers have changed places", server=record.server, other=other.server)
                self._register_at(other, record, record.address)

    def _register_at(self, store: ServerRecord, place: ServerRecord, address: str) -> None:
        """Without a word of its own a known store gets this address, and name, domains and key of ``place``."""
        there = RegisterServer(
            store.uuid, place.name, address, place.host, place.rack, store.weight, store.capacity_bytes, store.state,
            place.public_key,
        )
        self._propose(("register", store.uuid), CommandKind.REGISTER_SERVER, there)

    def _registration(self, status: ServerStatus, record: Optional[ServerRecord]) -> RegisterServer:
        """Name, key, weight and failure domains are as the server says: our cluster.toml may be an old one."""
        configured = [server for server in self._config.servers if server.name == status.name]
        configured += [server for server in self._config.servers if server.address == status.address]
        name, public_key = status.name or status.address, status.public_key
        if configured:
            name, public_key = status.name or configured[0].name, public_key or configured[0].public_key
        state, note = "joining" if self._machine.table else "serving", ""  # of a new one
        if status.blocks:  # the state is of a backup from before it came: it returns, and brings what it has
            state, note = "out", "lost"
        if not public_key:
            wanted = name, status.address
            public_key = next((k.public_key for k in self._machine.introduced if (k.name, k.address) == wanted), "")
        if not public_key and record is not None:
            public_key = record.public_key  # it moved: the key came with its store
        host = status.host or machine_of(status.address)
        return RegisterServer(
            status.uuid, name, status.address, host, status.rack, status.weight, status.capacity_bytes, state,
            public_key, note,
        )

    def _registered(self, call: Call, former_key: str, outcome: Optional[Outcome], error: Optional[FsError]) -> None:
        reply = outcome.reply if outcome is not None else error
        if not isinstance(reply, ServerRecord):
            assert isinstance(reply, FsError), reply
            call.fail(reply)
            return
        self._counts["registered"] += 1
        log.info("chunk server registered", server=reply.server, name=reply.name, address=reply.address)
        self._retire_namesakes(reply.server, reply.address)
        # A namesake elsewhere, with a key that this store never had, is another server: this one may be a removed one.
        own = [one for one in self._machine.introduced if one.address == reply.address or one.public_key == former_key]
        if any(one.name == reply.name and one.public_key != reply.public_key for one in own):
            anew = IntroduceServer(reply.name, reply.address, reply.public_key)  # its former key is let in no more
            self._propose(("introduce", reply.name), CommandKind.INTRODUCE_SERVER, anew)
        self._note(call, reply.server, call.request)

    def _retire_namesakes(self, server: int, address: str) -> None:
        """Another store answers at this address now: what the one before it held is gone, where both have one name,
        unless it comes back. Else that one has moved, and is out until it says where it is: nothing put there is a copy
        of its own."""
        records = self._machine.servers()
        name = next((record.name for record in records if record.server == server), "")
        for other in records:
            key = "state", other.server
            if other.server == server or other.address != address or other.note == "lost" or key in self._pending:
                continue
            if other.name == name:
                log.warning("chunk server lost its data", server=other.server, name=other.name, now=server)
                change = SetServerState(other.server, "out", note="lost")
            else:
                log.warning("chunk server is elsewhere", server=other.server, name=other.name, now=server)
                change = SetServerState(other.server, "out", note=other.note)
                self.fleet.forget(other.server)
            self._propose(key, CommandKind.SET_SERVER_STATE, change)

    def _note(self, call: Call, server: int, request: Heartbeat) -> None:
        first = not request.lists
        if self.fleet.heard(server, request.status, self._node.running_s, self._machine.file_bytes, first):
            log.info("chunk server is alive", server=server, address=request.status.address)
            self._retire_namesakes(server, request.status.address)
        if request.bad_blocks:
            blocks = [block.hex() for block in request.bad_blocks]
            log.error("chunk server lacks blocks, or has damaged copies", server=server, blocks=blocks)
        self.reported(server, request.reports)
        if not self._is_behind(request):
            self._answer(call, server, request)
            return
        try:  # a deposed leader is behind too: only a read tells that the later table is lost
            self._node.read(lambda error: call.fail(error) if error else self._answer(call, server, request))
        except FsError as deposed:  # while the registration was on its way
            call.fail(deposed)

    def _is_behind(self, request: Heartbeat) -> bool:
        return request.reached > place_of(self._machine.pg_epoch)

    def _answer(self, call: Call, server: int, request: Heartbeat) -> None:
        machine = self._machine
        # Who is told of is let in. A drained server that is not removed was introduced, or is in every cluster.toml.
        keys = {known.public_key for known in machine.introduced}
        keys |= {known.public_key for known in machine.servers() if not known.note}
        addresses = tuple([
            ServerAddress(known.server, known.address, known.public_key if known.public_key in keys else "")
            for known in machine.servers() if known.note != "lost"
        ])
        members = self._members()
        lists = number_of(addresses, members)
        fresh = request.pg_epoch != machine.pg_epoch or request.lists != lists
        interval_s = min(self._config.storage.heartbeat_interval, self.fleet.silent_after_s / 3)
        call.reply(
            HeartbeatReply(
                server,
                machine.gc_epoch,
                machine.pg_epoch,
                interval_s,
                servers=addresses if fresh else None,
                members=members if fresh else (),
                orders=self.orders_for(server),
                table=self._tables.behind(request.reached),
                lists=lists,
                founded_ns=machine.foundings[-1],
                went_back=self._is_behind(request),
            )
        )

    def _watch_servers(self, now_s: float) -> None:
        for server in self.fleet.lapse(now_s):
            log.warning("chunk server fell silent", server=server)

    def _update_table(self, now_s: float) -> None:
        machine = self._machine
        if machine.table and not self.unused:
            return  # row by row, then: see ``healer``
        change = self.fleet.table_change(
            machine.servers(), machine.table, machine.pg_epoch, now_s, machine.strategy
        )
        if change is not None and self._propose("table", CommandKind.SET_TABLE, change):
            self._counts["tables"] += 1
            log.info("placement changes", groups=len(change.items), epoch=machine.pg_epoch)

    @property
    def unused(self) -> bool:
        """Whether the volume holds nothing and nobody writes to it, so that its table may become any other. A mount
        that opens a session after this has to put again what it puts before it knows the new table."""
        stored = self._machine.file_bytes > 0 or any(beat.status.blocks for beat in self.fleet.beats.values())
        return not stored and not self._machine.sessions()

    def cluster_map(self, known_epoch: int) -> ClusterMap:
        """The map for clients: whole, or what changed since the epoch that they know."""
        machine = self._machine
        servers = self.fleet.records(machine.servers())
        base = known_epoch if 0 < known_epoch <= machine.pg_epoch else 0
        rows = tuple([
            TableRow(number, group.servers, group.filling, group.leaving)
            for number, group in enumerate(machine.groups)
            if (group.changed > base if base else group.changing)
        ])
        table = () if base else machine.table
        return ClusterMap(machine.pg_epoch, machine.gc_epoch, machine.replicas, servers, table, base, rows)

    def volume(self) -> VolumeStat:
        """What statfs tells."""
        stat = VolumeStat(0, 0, self._machine.files, self._machine.file_bytes)
        return self.fleet.capacity(stat, self._machine.servers())

    def with_capacity(self, results: tuple[Result, ...]) -> tuple[Result, ...]:
        """Fill in what only the leader knows of the volume."""
        return tuple([self.volume() if type(result) is VolumeStat else result for result in results])

    # --- freeing ---------------------------------------------------------------------------------------------

    def _reclaim(self) -> None:
        if self._machine.reclaim_pending():
            self._counts["reclaims"] += 1
            self._propose("reclaim", CommandKind.RECLAIM, Reclaim(self._reclaim_rows), self._reclaimed)

    def _reclaimed(self, outcome: Optional[Outcome], error: Optional[FsError]) -> None:
        if error is None:
            self._reclaim_rows = next_rows(self._reclaim_rows, self._node.apply_s)
            self._reclaim()  # at the pace of the log, one entry under way at a time

    def statistics(self) -> dict[str, float]:
        alive = sum(beat.alive for beat in self.fleet.beats.values())
        return {**self._counts, "servers_alive": alive}


def next_rows(rows: int, took_s: float) -> int:
    """How many rows to free with the next entry, where so many took so long."""
    in_time = round(rows * DUTY_STEP_S / took_s) if took_s > 0 else RECLAIM_ROWS
    return max(1, min(in_time, 2 * rows, RECLAIM_ROWS))


def number_of(*lists: Sequence[msgspec.Struct]) -> int:
    """A number that says what is in these lists, the same under every leader. Never 0."""
    digest = hashlib.blake2b(msgspec.msgpack.encode(lists), digest_size=7).digest()
    return 1 + int.from_bytes(digest, "big")


def _place(server: ServerRecord | RegisterServer) -> tuple[str, str]:
    return server.name, server.address


def _same(record: ServerRecord, wanted: RegisterServer) -> bool:
    """But for its capacity."""
    return (
        record.address == wanted.address
        and record.name == wanted.name
        and record.host == wanted.host
        and record.rack == wanted.rack
        and record.weight == wanted.weight
        and (record.public_key == wanted.public_key or not wanted.public_key)
    )
