"""Ask the leader, whoever it is."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import msgspec
import trio

from fusefs.cli.query import ASK_TIMEOUT_S, REACHED_TIMES
from metadata.api import CATALOGUE, GetStatus, MemberAddress, StatusReply
from node.host.cluster import ClusterConfig, Member
from node.host.keys import client_security
from node.rpc.client import Connection
from node.rpc.context import Transport
from node.rpc.security import CurveKeys
from node.wire.errors import Code, FsError

FIND_TIMEOUT_S = 10.0
_PAUSE_S = 0.05

Ask = Callable[[msgspec.Struct, float], Awaitable[Any]]


@asynccontextmanager
async def asking_leader(
    config: ClusterConfig, keys: CurveKeys | None, find_s: float = FIND_TIMEOUT_S
) -> AsyncIterator[Ask]:
    """Yield a function that puts a request to the leader and returns the reply's body; requests must be repeatable.

    It raises FsError: UNREACHABLE when no leader is found in ``find_s``. One that cluster.toml does not name yet is
    found through those that it does. A refusal counts where all refuse, or where none has let this command in within
    the time that ``status`` gives them: a single member may have been replaced at its address.

    Once a question has been answered, each further one may go unanswered once, and the leader is looked for anew then:
    a command that asks for hours is not to end because a member has stood still.
    """
    connections: dict[int, Connection] = {}
    patient_until = trio.current_time() + REACHED_TIMES * ASK_TIMEOUT_S
    leader = 0  # who has answered last

    async def connect(number: int, entry: Member | MemberAddress) -> None:
        security = client_security(config, keys, entry.public_key)
        connections[number] = Connection(
            transport, entry.address, CATALOGUE, cluster_id=config.cluster_id_bytes, security=security
        )
        await nursery.start(connections[number].run)

    async def meet(through: Connection) -> None:
        with suppress(FsError):
            reply: StatusReply = (await through.call(GetStatus(brief=True), timeout_s=ASK_TIMEOUT_S)).body
            for entry in reply.roster:
                if entry.member not in connections:
                    await connect(entry.member, entry)

    async def ask(request: msgspec.Struct, timeout_s: float) -> Any:
        nonlocal patient_until, leader
        last = FsError(Code.UNREACHABLE, "no metadata member answers")
        deadline = trio.current_time() + find_s
        target, may_miss = leader, bool(leader)
        while trio.current_time() < deadline:
            refusals = [connection.failure for connection in connections.values() if connection.failure is not None]
            able = [number for number, connection in connections.items() if connection.connected]
            if refusals and not able and (len(refusals) == len(connections) or trio.current_time() > patient_until):
                raise refusals[0]
            if able:
                patient_until = math.inf
                target = target if target in able else able[0]
                try:
                    reply = await connections[target].call(request, timeout_s=timeout_s)
                    leader = target
                    return reply.body
                except FsError as error:
                    if may_miss and error.code in (Code.TIMEOUT, Code.UNREACHABLE):
                        may_miss, deadline = False, trio.current_time() + find_s
                    elif not error.retryable:
                        raise
                    if error.code is Code.NOT_LEADER and error.hint and error.hint not in connections:
                        await meet(connections[target])
                    last = error
                    if error.code is not Code.RETRY:  # which the leader says
                        target = error.hint or able[(able.index(target) + 1) % len(able)]
            await trio.sleep(_PAUSE_S)
        if last.code is Code.NOT_LEADER:  # what the last one of many said of itself alone is no answer
            raise FsError(Code.UNREACHABLE, "no metadata member leads; there is no quorum, or not for long enough")
        raise FsError(Code.UNREACHABLE, last.detail)

    failure: FsError | None = None
    async with Transport() as transport, trio.open_nursery() as nursery:
        for member in config.members:
            await connect(member.id, member)
        try:
            yield ask
        except FsError as error:
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


def ask_leader(
    config: ClusterConfig, keys: CurveKeys | None, request: msgspec.Struct, timeout_s: float,
    find_s: float = FIND_TIMEOUT_S,
) -> Any:
    """Put a single request to the leader, outside of trio; return the reply's body. Raises as ``asking_leader``."""

    async def once() -> Any:
        async with asking_leader(config, keys, find_s) as ask:
            return await ask(request, timeout_s)

    return trio.run(once)
