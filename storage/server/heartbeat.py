"""Heartbeats to the metadata service: which leader to tell, and what it answers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Optional

import trio

from node.wire.errors import Code, FsError
from node.wire.limits import SERVER_BEAT_S_MIN
from storage import api
from storage.server.forward import Connection

HEARTBEAT_TIMEOUT_S = 2.0
BAD_BLOCKS_MAX = 256  # in one heartbeat; the others go with the next
_INTERVAL_S_MAX = 60.0
_SPACE_S = 0.1
_RETRY_S = 0.25  # while no leader answers
_REFUSALS = (Code.RETRY, Code.STATE_DIFFERS)
_UNTRIED = "not registered yet"
_log = logging.getLogger(__name__)


class Heartbeats:
    """Tells the leader about this server every few seconds.

    ``members`` are (id, connection); ``make`` returns the next heartbeat; ``take`` gets each with its reply; ``dial``
    makes a connection to a member that a leader tells of. None is sent while the disk ``hangs``: only a server that is
    silent is given up, and has its copies made elsewhere.
    """

    def __init__(
        self, members: Sequence[tuple[int, Connection]], make: Callable[[], api.Heartbeat],
        take: Callable[[api.Heartbeat, api.HeartbeatReply], None], *, interval_s: float,
        dial: Optional[Callable[[api.MemberAddress], Connection]] = None, hangs: Callable[[], bool] = lambda: False,
    ) -> None:
        assert members
        self._members = dict(members)
        self._make = make
        self._take = take
        self._dial = dial
        self._hangs = hangs
        self._nursery: Optional[trio.Nursery] = None
        self._interval_s = interval_s
        self._woken = trio.Event()
        self._target = next(iter(self._members))
        self._problem: Optional[str] = _UNTRIED  # None: the last heartbeat was answered
        self._registered = False  # once, since the start

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Send until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for connection in list(self._members.values()):
                await nursery.start(connection.run)
            task_status.started()
            while True:
                answered = await self.beat()
                await trio.sleep(min(self._interval_s, _SPACE_S))  # no wake comes closer to the last than this
                with trio.move_on_after(max(0.0, (self._interval_s if answered else _RETRY_S) - _SPACE_S)):
                    await self._woken.wait()
                self._woken = trio.Event()

    def wake(self) -> None:
        """There is something to tell: have the next heartbeat go soon. From the trio thread."""
        self._woken.set()

    async def beat(self) -> bool:
        """Send one heartbeat, to one member after the other until the leader answers. Return whether it did.

        STATE_DIFFERS, before this server was ever registered: its blocks are not of the leader's volume."""
        if self._hangs():
            return self._silent("the disk does not answer: no heartbeats are sent until it does")
        tried: set[int] = set()
        problem, refused = "", False
        while len(tried) < len(self._members):
            tried.add(self._target)
            try:
                heartbeat = self._make()
                reply = await self._members[self._target].call(heartbeat, timeout_s=HEARTBEAT_TIMEOUT_S)
            except FsError as error:
                if error.code is Code.STATE_DIFFERS and not self._registered:
                    raise
                if not refused and (not problem or error.code not in (Code.NOT_LEADER, Code.UNREACHABLE)):
                    problem, refused = str(error), error.code in _REFUSALS  # the leader's word counts
                if error.code is Code.NOT_LEADER and error.hint and error.hint not in self._members:
                    await self._ask_for(error.hint)
                self._target = self._next(error, tried)
                continue
            self._interval_s = min(max(reply.body.interval_s, SERVER_BEAT_S_MIN), _INTERVAL_S_MAX)
            if self._problem is not None:
                _log.info("registered as server %d with member %d", reply.body.server, self._target)
            self._problem, self._registered = None, True
            self._take(heartbeat, reply.body)
            self._meet(reply.body.members)
            return True
        if refused:
            return self._silent(f"the metadata leader does not take this server ({problem})", news=True)
        return self._silent(f"no metadata leader answers ({problem})")

    def unready(self) -> Optional[str]:
        """Why no leader counts on this server, None when one does."""
        return self._problem

    def _silent(self, why: str, *, news: bool = False) -> bool:
        """Log the first failure in a row, and one that is ``news`` unless it was the last too."""
        if self._problem in (None, _UNTRIED) or (news and why != self._problem):
            _log.warning("%s", why)
        self._problem = why
        return False

    def _meet(self, members: Sequence[api.MemberAddress]) -> None:
        """The leader names all members: connect to new ones, forget those that are gone."""
        if not members or self._dial is None or self._nursery is None:
            return
        self._add(members)
        named = {entry.member for entry in members}
        for member in [member for member in self._members if member not in named]:
            self._members.pop(member).close()
        if self._target not in self._members:
            self._target = next(iter(self._members))

    async def _ask_for(self, leader: int) -> None:
        """Ask the member that has named this leader where it is. It was added while this server was away, or after
        this server's cluster.toml was written."""
        try:
            reply = await self._members[self._target].call(api.GetMembers(), timeout_s=HEARTBEAT_TIMEOUT_S)
        except FsError as error:
            _log.debug("member %d does not name the others: %s", self._target, error)
        else:
            self._add([entry for entry in reply.body.members if entry.member == leader])

    def _add(self, members: Sequence[api.MemberAddress]) -> None:
        for entry in members:
            if entry.member not in self._members and self._dial is not None and self._nursery is not None:
                _log.info("a new metadata member: %s at %s", entry.name, entry.address)
                self._members[entry.member] = connection = self._dial(entry)
                self._nursery.start_soon(connection.run)

    def _next(self, error: FsError, tried: set[int]) -> int:
        """Return whom to ask after a failure: the leader that a member names, or the next one not yet asked."""
        if error.code == Code.NOT_LEADER and error.hint in self._members and error.hint not in tried:
            return error.hint
        order = list(self._members)
        start = order.index(self._target)
        around = order[start + 1 :] + order[:start]
        return next((member for member in around if member not in tried), self._target)
