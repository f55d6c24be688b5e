"""Ask the processes of a cluster about themselves, all at once and in bounded time."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import msgspec
import trio

from metadata.api import CATALOGUE as METADATA
from metadata.api import GetStatus, MemberAddress, StatusReply
from node.host.cluster import ChunkServer, ClusterConfig, Member
from node.host.keys import client_security
from node.rpc.client import Connection
from node.rpc.context import Transport
from node.rpc.names import Name, host_name
from node.rpc.security import CurveKeys
from node.threads import has_threads
from node.wire.catalogue import Catalogue
from node.wire.errors import REFUSALS, Code, FsError
from storage.api import CATALOGUE as STORAGE
from storage.api import GetServerStatus, ServerStatus

ASK_TIMEOUT_S = 2.0
ROLES_TIMEOUT_S = 0.5  # ``down`` waits so long for a member that is dead
ASKING_THREADS = 16  # twice what it takes to ask, with those of libzmq
REACHED_TIMES = 2.5  # as long where somebody is there: connection, handshake and question take seven round trips
NAME_S = 12.0  # a resolver waits 5 s for each name server that is dead


@dataclass(slots=True)
class Answers:
    """What each process said: a reply or why there is none."""

    members: dict[str, StatusReply | FsError] = field(default_factory=dict)
    servers: dict[str, ServerStatus | FsError] = field(default_factory=dict)
    unknown: set[str] = field(default_factory=set)  # host names that have no number here

    @property
    def leader(self) -> StatusReply | None:
        """Return the view of the leader; of several that think they lead, the one of the highest term."""
        leading = [
            reply
            for reply in self.members.values()
            if isinstance(reply, StatusReply) and reply.status.role == "leader"
        ]
        return max(leading, key=lambda reply: reply.status.term, default=None)

    @property
    def refusal(self) -> FsError | None:
        """Return why this client is not let in, when somebody said so and nobody let it in."""
        if any(not isinstance(answer, FsError) for answer in (*self.members.values(), *self.servers.values())):
            return None
        return next(iter(self.refused.values()), None)

    @property
    def refusal_by_members(self) -> FsError | None:
        """Return why this client is not let in, when all members said so: whether one leads is not known then."""
        refused = self.refused
        return next(iter(refused.values())) if self.members and self.members.keys() <= refused.keys() else None

    @property
    def refused(self) -> dict[str, FsError]:
        """Return who does not let this client in, members first, and why."""
        everyone = [*self.members.items(), *self.servers.items()]
        return {name: a for name, a in everyone if isinstance(a, FsError) and a.code in REFUSALS}


async def ask_all(config: ClusterConfig, keys: CurveKeys | None, timeout_s: float = ASK_TIMEOUT_S) -> Answers:
    """Ask every member and every chunk server, each for ``timeout_s``, or longer where it is there. Members that
    cluster.toml does not name yet are asked when another one does; of two with one name the later one counts."""
    answers, newest = Answers(), {member.name: member.id for member in config.members}
    async with Transport() as transport, trio.open_nursery() as nursery:

        async def ask(
            into: dict[str, Any], entry: Member | MemberAddress | ChunkServer, service: Catalogue, request: Any
        ) -> None:
            number = entry.member if isinstance(entry, MemberAddress) else entry.id if isinstance(entry, Member) else 0
            if await _is_known(transport.name_in(entry.address)):
                security = client_security(config, keys, entry.public_key)
                connection = Connection(
                    transport, entry.address, service, cluster_id=config.cluster_id_bytes, security=security
                )
                answer = await ask_one(connection, request, timeout_s)
            else:
                answer = FsError(Code.UNREACHABLE, f"{entry.address}: its host name is not known")
                answers.unknown.add(host_name(entry.address))
            if number == newest.get(entry.name, 0):
                into[entry.name] = answer
            for other in answer.roster if isinstance(answer, StatusReply) else ():
                if other.member > newest.get(other.name, 0):
                    newest[other.name] = other.member
                    nursery.start_soon(ask, into, other, service, request)

        for member in config.members:
            nursery.start_soon(ask, answers.members, member, METADATA, GetStatus())
        for server in config.servers:
            nursery.start_soon(ask, answers.servers, server, STORAGE, GetServerStatus())
    return answers


async def _is_known(name: Name | None) -> bool:
    """Wait for the name server, whose time is not that of the process which is asked."""
    if name is None:
        return True
    name.refresh()
    with trio.move_on_after(NAME_S):
        await name.ended.wait()
    return bool(name.hosts)


async def ask_one(connection: Connection, request: Any, timeout_s: float) -> Any:
    """Put one question over a connection of its own; return the reply's body or the FsError."""
    answer: Any = FsError(Code.UNREACHABLE, f"{connection.address} does not answer")
    longest_s = REACHED_TIMES * timeout_s
    asking = trio.move_on_at(trio.current_time() + longest_s)

    async def give_up_on_nobody() -> None:
        await trio.sleep(timeout_s)
        if not connection.reached:
            asking.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.run)
        nursery.start_soon(give_up_on_nobody)
        with asking:
            try:
                await connection.wait_connected()
                answer = (await connection.call(request, timeout_s=longest_s)).body
            except FsError as error:
                answer = error
        nursery.cancel_scope.cancel()
    return answer


def with_voters_only(config: ClusterConfig, keys: CurveKeys | None) -> ClusterConfig:
    """cluster.toml does not say who votes. A learner that lives says so itself, and a leader knows all. Blocks.

    Nobody is asked while threads are short: libzmq aborts the process where it gets none."""
    if not has_threads(ASKING_THREADS):
        return config
    with ThreadPoolExecutor(1) as thread:  # ``up`` comes here with a loop of its own running
        answers = thread.submit(lambda: trio.run(ask_all, config, keys, ROLES_TIMEOUT_S)).result()
    replies = [reply for reply in answers.members.values() if isinstance(reply, StatusReply)]
    learners = {one.name for reply in replies for one in (reply.status, *reply.members) if one.role == "learner"}
    known = {one.name for one in (config.members if answers.leader is None else answers.leader.members)}
    voters = known - learners  # after a member went on alone, the file still names the others
    return msgspec.structs.replace(config, members=tuple(one for one in config.members if one.name in voters))
