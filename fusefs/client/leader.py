"""The way to the leader of the metadata service."""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping
from typing import Any, Optional

import msgspec
import trio

from fusefs.client.askers import see_through
from fusefs.client.caller import Answer, Caller
from fusefs.client.places import take
from metadata import api
from node.wire.errors import BOTCHED, REFUSALS, Code, FsError
from node.wire.limits import LEADER_REQUESTS_MAX

TRY_TIMEOUT_S = 5.0  # of one attempt; the next one, with the same sequence, may go to another member
SLOW_BYTES_PER_S = 50_000  # and so much longer for a large request: its share of a slow line, beside puts
BUSY_TIMEOUT_S = 25.0  # instead, with a leader that is busy
PROMPT_S = 1.0  # it is not where it answers a renewal within this
PAUSE_S_MIN = 0.01
PAUSE_S_MAX = 0.5

_AGAIN = frozenset(
    {Code.NOT_LEADER, Code.UNREACHABLE, Code.TIMEOUT, Code.OVERLOADED, Code.RETRY, Code.SHUTTING_DOWN}
)
_LEADER_LOST = frozenset({Code.NOT_LEADER, Code.UNREACHABLE, Code.SHUTTING_DOWN})
_NEXT_MEMBER = frozenset({Code.NOT_LEADER, Code.UNREACHABLE, Code.TIMEOUT, Code.SHUTTING_DOWN})


class Leader:
    """Finds the leader among the members, by their hints, and keeps to it.

    A leader with more than a try's time of work before it would answer each request when that has been given up, and
    have it once more: for as long as programs go on, nobody would get anything. So it counts as busy, and is waited
    for, where it has missed a try and no other can lead: it is alone, or another member still names it. Not where it
    has answered a renewal promptly meanwhile, which waits for no other mount: then that request does."""

    def __init__(self, members: Mapping[int, Caller]) -> None:
        assert members, "a cluster without members"
        self._members = members
        self._current = min(members)
        self._answered = 0  # who has last
        self._prompt_s = -math.inf  # when a renewal was last answered promptly
        self._missed = self._busy = 0  # who has missed a try since, and who is busy
        self._places = trio.Semaphore(LEADER_REQUESTS_MAX)
        self.calls = 0
        self.retries = 0
        self.known = b""  # RenewSessionReply.standing
        self.parted = ""  # why the service is not to be asked ever again
        self._term = 0  # of the newest leader that has told us of its election
        self.on_lost: Callable[[], None] = lambda: None  # whom we asked does not lead, or is gone; or another answers
        self.on_elected: Callable[[], None] = lambda: None

    async def call(
        self, request: msgspec.Struct, deadline: float, misses_seen: Optional[list[FsError]] = None, size_bytes: int = 0
    ) -> Answer:
        """Ask until someone answers with anything but "not me", "not now"; at the deadline TIMEOUT.

        ``misses_seen`` is told each answer that was not final. ``size_bytes``: of a request that may be large. Sent
        again too soon it would queue behind itself, and the renewals behind both.

        A member takes only so many requests of a mount. Those that may wait there for other mounts take turns here, or
        it would refuse what others wait for: acknowledgements, renewals and the journal.
        """
        if not isinstance(request, (api.Read, api.Submit)) or request.journal:
            return await self._call(request, deadline, misses_seen, size_bytes)
        await take(self._places, deadline, "too many requests to the metadata service are not answered")
        if isinstance(request, api.Submit):
            see_through()  # it is sent now
        try:
            return await self._call(request, deadline, misses_seen, size_bytes)
        finally:
            self._places.release()

    async def _call(
        self, request: msgspec.Struct, deadline: float, misses_seen: Optional[list[FsError]], size_bytes: int
    ) -> Answer:
        pause_s = PAUSE_S_MIN
        tried: set[int] = set()
        refusals: dict[int, FsError] = {}
        self.calls += 1
        while True:
            if self.parted:
                raise FsError(Code.UNKNOWN_SESSION, self.parted)
            asked = self._current = self._askable()
            began_s = trio.current_time()
            timeout_s = min(self._try_s(asked, request) + size_bytes / SLOW_BYTES_PER_S, deadline - began_s)
            if timeout_s <= 0:
                raise FsError(Code.TIMEOUT, "no metadata member answered in time")
            try:
                answer = await self._members[asked].call(request, timeout_s=timeout_s)
                self._heard(asked)
                if isinstance(request, api.RenewSession) and trio.current_time() - began_s < PROMPT_S:
                    self._prompt_s, self._missed, self._busy = trio.current_time(), 0, 0
                return answer
            except FsError as error:
                if error.code is Code.STATE_DIFFERS:  # it will catch up, and not be what it was
                    self.parted = error.detail
                    continue
                if error.code in REFUSALS and (self.known or not self._stands(asked)):  # it may be another, or mended
                    refusals[asked], error = error, FsError(Code.UNREACHABLE, error.detail)
                if not _asked_again(request, error.code):
                    self._heard(asked)
                    raise
                self.retries += 1
                self._note_busy(asked, error, began_s)
                if error.code in _LEADER_LOST:
                    self.on_lost()
                if misses_seen is not None:
                    misses_seen.append(error)
                tried.add(asked)
                if self._next(asked, error, tried) and trio.current_time() < deadline:
                    continue
                if refusals and self._is_shut_out(refusals):
                    raise refusals[min(refusals)] from None
                if trio.current_time() + pause_s >= deadline:
                    last = refusals[min(refusals)] if refusals else error
                    raise FsError(Code.TIMEOUT, f"no metadata member answered in time; last: {last}") from error
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
            tried.clear()
            refusals.clear()

    def _try_s(self, asked: int, request: msgspec.Struct) -> float:
        """A renewal of leases is repeated however busy the leader is: that prolongs them when one arrives, and would
        fence a mount that waits for an answer for longer than they last."""
        prolongs = isinstance(request, api.RenewSession) and request.lease_term
        return BUSY_TIMEOUT_S if asked == self._busy and not prolongs else TRY_TIMEOUT_S

    def _note_busy(self, asked: int, error: FsError, began_s: float) -> None:
        """A try has failed."""
        waited = trio.current_time() - began_s > PROMPT_S  # the last try before a deadline may be short
        if error.code is Code.TIMEOUT and waited and self._prompt_s <= began_s:
            self._missed = asked
        if self._missed and (len(self._members) == 1 or (error.code is Code.NOT_LEADER and error.hint == self._missed)):
            self._busy = self._missed

    def _heard(self, member: int) -> None:
        """Who has answered before does not know what another one has executed, and is believed no more without a
        quorum (``metadata.cover``)."""
        before, self._answered = self._answered, member
        if before not in (0, member):
            self.on_lost()

    def _is_shut_out(self, refusing: Container[int]) -> bool:
        """Whether all members that answer refuse this client, and none has ever served it. For one that was served they
        are away, until they are started as they were: an error at once would cost what it has not stored."""
        return not self.known and not any(self._stands(ident) for ident in self._members if ident not in refusing)

    def tell(self, message: msgspec.Struct) -> None:
        """Send a one-way message to whom we believe to lead, once. It may be lost."""
        if self.connected and not self.parted:
            self._members[self._current].send(message)

    def elected(self, ident: int, term: int) -> None:
        """A member says that it leads. What others were asked before goes to it at once: one that is stopped, or whose
        disk hangs, keeps its connections and answers nobody."""
        if ident not in self._members or term <= self._term:
            return
        self._term, self._current = term, ident
        for other, member in list(self._members.items()):
            if other != ident:
                member.forgo(f"member {ident} leads now")
        self.on_elected()

    @property
    def connected(self) -> bool:
        """Whether the connection to whom we believe to lead stands."""
        return self._stands(self._current)

    def _stands(self, ident: int) -> bool:
        member = self._members.get(ident)
        return member is not None and member.connected

    def _askable(self) -> int:
        """Whom we believe to lead. Where it is not connected, another that is, if any: waiting for a dead leader's
        connection would take longer than an election."""
        if self._stands(self._current):
            return self._current
        around = self._around(self._current)
        return next(filter(self._stands, around), self._current if self._current in self._members else around[0])

    def _around(self, ident: int) -> list[int]:
        """All members, beginning behind one of them."""
        ids = sorted(self._members)
        return [other for other in ids if other > ident] + [other for other in ids if other <= ident]

    def _next(self, asked: int, error: FsError, tried: set[int]) -> bool:
        """Choose whom to ask next; return whether that may help at once: somebody who was not asked yet."""
        if error.code not in _NEXT_MEMBER:
            return False
        if self._current != asked:  # somebody else has found a better one meanwhile
            return self._current not in tried and self._stands(self._current)
        around = self._around(asked)
        fresh = [ident for ident in (error.hint, *around) if ident in self._members and ident not in tried]
        if any(map(self._stands, around)):
            fresh = [ident for ident in fresh if self._stands(ident)]
        self._current = fresh[0] if fresh else around[0]
        return bool(fresh)

    def statistics(self) -> dict[str, Any]:
        return {"member": self._current, "calls": self.calls, "retries": self.retries}


def _asked_again(request: msgspec.Struct, code: Code) -> bool:
    """What a member has botched fails at once where a program has asked for it. All else may be needed to store data,
    and those would be given up as if a block that they are merged with could not be read."""
    if code not in BOTCHED:
        return code in _AGAIN
    if isinstance(request, api.Submit):  # the journal insists by itself; an empty release asks for an outcome
        return type(request.ops[0]) is (api.Release if request.journal else api.Commit)
    return request.journal if isinstance(request, api.Read) else True
