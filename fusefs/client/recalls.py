"""What happens when leases end before their time: the kernel forgets, then the service is told.

Nothing here waits for a handler, nor for anything that waits for the leader (rule 5): the kernel is told by calls that
take no lock. Whoever asks the service meanwhile first waits until the kernel has forgotten (``forgotten``): an answer
that is newer than what the kernel still shows must not be handed out, and a new leader's term must not be named before
the kernel has forgotten what an earlier one granted.

What was changed here of inodes that were leased exclusively is then brought, and only after that the service is told.
That may take as long as chunk servers are away. Meanwhile this mount shows that it lives and answers what it can, so
that it is waited for: what programs were told is done would be lost otherwise. After ``SURRENDER_S_MAX``, or later
while data move over a slow line or a slow leader takes what is brought, it asks for nothing more, so that its leases
end and others come first. Who changes something waits for all of it (``quiet``).
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Optional, Protocol

import trio
from msgspec.structs import replace

from fusefs.client.askers import killable
from fusefs.client.caller import Caller
from fusefs.client.leases import Leases, Name
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import RECALLS_BITS, REQUEST_TIMEOUT_S, SURRENDER_MOVING_S_MAX, SURRENDER_S_MAX

log = logging.getLogger(__name__)

ACKNOWLEDGE_S = 2.0
HELD_S, HELD_S_MAX = 0.001, 0.005  # while the kernel holds a page: until the service is asked again
FORGET_AGAIN_MAX = 16  # pages that are read again and again while they are recalled
FORGET_OPENLY = 2  # times; after that who reads them waits meanwhile, in places that write-back may need
NO_FILE = 0  # as ``only``: no recall names it, so none is waited for


class Kernel(Protocol):
    """What caches on our word."""

    async def forget(self, inos: Collection[int]) -> None:
        """Return when nothing of these inodes is cached: attributes, and the names in those that are directories. What
        programs have written into mapped pages is brought by writes meanwhile, which must not wait for this."""
        ...

    async def forget_all(self) -> None:
        """The same for all inodes."""
        ...

    def expire(self, inos: Collection[int], names: Collection[Name] = ()) -> bool:
        """These are about to be changed from here: have their attributes asked for again. Does not wait. Return
        whether the kernel asks for these names too, and shows nothing of the inodes that it has been told before."""
        ...

    def yields(self, ino: int) -> bool:
        """Whether nothing of this inode is cached. Does not wait. From then on others may change it."""
        ...


class _Task:
    """A recall or a loss of leases under way."""

    def __init__(self, inos: Collection[int], term: int) -> None:
        self.inos = inos  # that are recalled
        self.term = term  # of the leader who recalls them
        self.claims: set[int] = set()  # of these nobody is shown anything newer before it is acknowledged
        self.forgets = 0  # how often the kernel was told to
        self.keeps_out: Optional[trio.Event] = None  # set when it has, where readers wait for that
        self.forgotten = trio.Event()  # by the kernel
        self.done = trio.Event()
        self.patience = trio.current_time() + SURRENDER_S_MAX  # until then others wait for what is brought
        self.patience_max = trio.current_time() + SURRENDER_MOVING_S_MAX  # what moves may be something else

    def spares(self, only: Optional[int]) -> bool:
        """As in ``Recalls.forgotten``."""
        return only is not None and bool(self.inos) and only not in self.inos and not self.forgotten.is_set()


async def _happens(event: trio.Event, deadline: float) -> None:
    with killable(), trio.move_on_at(deadline):
        await event.wait()
    if not event.is_set():
        raise FsError(Code.TIMEOUT, "a recall could not be acknowledged in time")


class Recalls:
    """Recalls and losses of leases, each in a task of its own."""

    def __init__(
        self,
        leases: Leases,
        members: Mapping[int, Caller],
        nursery: trio.Nursery,
        surrender: Callable[[Collection[int]], Awaitable[None]],
        now_s: Callable[[], float],
    ) -> None:
        """``surrender`` brings to the service what was changed here of inodes that were leased exclusively. ``now_s``:
        the time that leases go by."""
        self.kernel: Kernel | None = None
        self.moves: Callable[[], bool] = lambda: False  # whether data are on their way, and get further
        self._leases = leases
        self._members = members
        self._nursery = nursery
        self._surrender = surrender
        self._now_s = now_s
        self._running: dict[int, _Task] = {}
        self._serving: set[tuple[int, int]] = set()  # (session, number) of recalls
        self._given: Collection[int] = ()  # back, with the batch that is on its way
        self._passed: dict[int, int] = {}  # inode that is claimed -> how often the kernel was shown something of it
        self.giving_all = 0  # losses of all leases for which the kernel still forgets
        self._number = 0
        self._failed = 0
        leases.on_drop = self._dropped

    def pushed(self, member: int, message: object) -> None:
        """A member pushed a message."""
        if not isinstance(message, api.Recall) or (message.session, message.number) in self._serving:
            return
        facts, inos = self._leases.facts, message.inos
        answer = api.Recalled(message.session, message.number, facts.busy(inos), facts.changes(inos))
        if not inos:  # a roll call: nothing here has to wait for that
            self._nursery.start_soon(self._acknowledge, member, answer)
            return
        self._serving.add((message.session, message.number))
        self._leases.recall(inos, self._now_s())
        number = self._begin(inos, message.number >> RECALLS_BITS)
        self._nursery.start_soon(self._recalled, member, message, answer, number)

    @property
    def serving(self) -> bool:
        """Whether a recall is not acknowledged yet."""
        return bool(self._serving)

    def _dropped(self) -> None:
        if self.kernel is not None:
            self._nursery.start_soon(self._forget_all, self.kernel, self._begin())

    def changing(self, inos: Collection[int], names: Collection[Name] = ()) -> bool:
        """A mutation of ours is sent now. Return whether programs are shown nothing of this that is older."""
        return self.kernel is None or self.kernel.expire(inos, names)

    def yields(self, ino: int) -> bool:
        """Whether the kernel shows nothing of this inode, and may not by right of a recall, so that its lease may be
        given back at once."""
        return not self._claimed(ino) and (self.kernel is None or self.kernel.yields(ino))

    @contextmanager
    def giving_back(self, inos: Collection[int]) -> Iterator[None]:
        """A batch that gives these back is on its way meanwhile. The service takes it for the answer to recalls that
        cross it, so others may go on while such a one is still served: it has no claim."""
        self._given = inos
        try:
            yield
        finally:
            self._given = ()

    def _claimed(self, ino: int) -> bool:
        return bool(self._claiming(ino))

    def _claiming(self, ino: int) -> list[_Task]:
        """The recalls of an inode for which others wait. None of a deposed leader: its successor knows of no such."""
        return [task for task in self._running.values() if ino in task.claims and task.term >= self._leases.term]

    def doubted(self, inos: Collection[int]) -> None:
        """The kernel may show of these what is not true, or will not be recalled: have it forget."""
        if self.kernel is not None:
            self._nursery.start_soon(self._forget, self.kernel, inos, self._begin())

    def giving(self, ino: int) -> bool:
        """Whether the kernel is being made to forget this inode. Mapped pages that it writes back now are brought
        before that is acknowledged (rule 8), and nobody is shown the inode sooner, so they do not wait.

        Not so where all is forgotten, because leases are gone: who has acknowledged a recall before has no claim."""
        return any([not task.forgotten.is_set() for task in self._claiming(ino)])

    def passes(self, held: Collection[int]) -> bool:
        """Whether an answer about what is ``held``, which no lease covers, is good enough, because a recall of it is
        not acknowledged yet, so that nobody sees anything newer: then the kernel forgets it once more before."""
        passed = [ino for ino in held if self._claimed(ino)]
        for ino in passed:
            self._passed[ino] = self._passed.get(ino, 0) + 1
            self._leases.passed = True
        return bool(passed)

    async def kept_out(self, held: Collection[int]) -> bool:
        """Wait while the kernel forgets some of these yet again, and return whether it did. Who has them mapped asks
        after each drop: if all those answers passed, the recall would never be done."""
        for task in self._running.values():
            if task.keeps_out is not None and not task.claims.isdisjoint(held):
                await task.keeps_out.wait()
                return True
        return False

    async def acknowledged(self, inos: Collection[int]) -> None:
        """Wait, not for long, for what the kernel has forgotten of these to be acknowledged."""
        with trio.move_on_after(HELD_S_MAX):
            for task in list(self._running.values()):
                if task.forgotten.is_set() and any(ino in task.inos for ino in inos):
                    await task.done.wait()
            await trio.sleep(HELD_S)

    async def quiet(self, deadline: float, only: Optional[int] = None, about: Optional[Collection[int]] = None) -> bool:
        """Wait for what is under way now, and as ``forgotten``. TIMEOUT at the deadline."""
        for task in list(reversed(self._running.values())):  # the newest is mostly done last: one wait for hundreds
            if not task.done.is_set() and not task.spares(only):
                await _happens(task.done, deadline)
        return await self.forgotten(deadline, only, about)

    async def forgotten(
        self, deadline: float, only: Optional[int] = None, about: Optional[Collection[int]] = None
    ) -> bool:
        """Return when the kernel has nothing left to forget, not of recalls that came meanwhile either: whoever asks
        next may name a new term, and be told what is newer. For what is still brought it waits only where that has
        taken longer than others have to wait for it. TIMEOUT at the deadline.

        Who serves a read or write of the kernel's does not wait while that forgets what is recalled, but for ``only``
        this file: it may need the place of his request to hand over mapped pages. For the service it is as if he had
        crossed the recall. Who holds a page says ``NO_FILE``, because the recall of his own waits for that page; of
        others' changes it may show a part, for a moment, before the rest of the file does.

        Who says what he asks ``about`` does not wait for recalls of other inodes that come meanwhile: where mapped
        files are changed elsewhere, each begins before another has ended. The result is whether he has to take his
        request for one that has crossed such."""
        came = self._number

        def crosses(number: int, task: _Task) -> bool:
            later = number > came and bool(task.inos) and task.term >= self._leases.term
            return later and about is not None and not any(ino in about for ino in task.inos)

        while (event := self._holds_up(only, crosses)) is not None:
            await _happens(event, deadline)
        return self._number > came and any(crosses(*running) for running in self._running.items())

    async def lapsed(self, now_s: float, deadline: float) -> None:
        """Return when the kernel has forgotten what leases covered that have ended, as while a mount is stopped.
        TIMEOUT at the deadline."""
        self._leases.held(now_s)
        for task in list(self._running.values()):
            if not task.inos:
                await _happens(task.forgotten, deadline)

    def kept_waiting(self, waited_s: float) -> None:
        """The service has taken so long to execute something that was brought. That does not count against what is
        recalled: a full journal is dozens of batches, one after the other."""
        now_s = trio.current_time()
        for task in self._running.values():
            if now_s < task.patience:
                task.patience = min(task.patience + waited_s, task.patience_max)

    def _holds_up(self, only: Optional[int], crosses: Callable[[int, _Task], bool]) -> Optional[trio.Event]:
        now_s = trio.current_time()
        for number, task in self._running.items():
            if not task.forgotten.is_set():
                if not (task.spares(only) or crosses(number, task)):
                    return task.forgotten
            elif now_s >= task.patience:
                return task.done
            elif now_s + REQUEST_TIMEOUT_S > task.patience and self.moves():  # each renewal looks
                task.patience = min(now_s + REQUEST_TIMEOUT_S, task.patience_max)
        return None

    def _begin(self, recalled: Collection[int] = (), term: int = 0) -> int:
        self._number += 1
        task = self._running[self._number] = _Task(recalled, term)
        task.claims.update([ino for ino in recalled if ino not in self._given])
        return self._number

    def _end(self, number: int) -> None:
        task = self._running.pop(number)
        task.forgotten.set()
        task.done.set()

    async def _forget_all(self, kernel: Kernel, number: int) -> None:
        self.giving_all += 1
        try:
            await kernel.forget_all()
            for task in [task for task in self._running.values() if task.inos]:
                await task.forgotten.wait()  # what those have in hand it has left to them, and not all wait for them
        finally:
            self.giving_all -= 1
            self._end(number)

    async def _forget(self, kernel: Kernel, inos: Collection[int], number: int) -> None:
        try:
            await kernel.forget(inos)
        finally:
            self._end(number)

    async def _recalled(self, member: int, message: api.Recall, answer: api.Recalled, number: int) -> None:
        task = self._running[number]
        try:
            seen = await self._forget_recalled(task)
            task.forgotten.set()
            await self._surrender(message.inos)
            for other in [other for earlier, other in self._running.items() if earlier < number and not other.inos]:
                await other.forgotten.wait()  # it may have some of that in hand, and the service does not know of it
            await self._forget_recalled(task, seen)
            task.claims.clear()
            for ino in message.inos:
                if ino in self._passed and not self._claimed(ino):
                    del self._passed[ino]
            await self._acknowledge(member, answer)
        finally:
            self._serving.discard((message.session, message.number))
            self._end(number)

    async def _forget_recalled(self, task: _Task, seen: Optional[list[int]] = None) -> Optional[list[int]]:
        """Have the kernel forget, until it was shown nothing meanwhile. Returns what of ``_passed`` it has forgotten;
        ``seen``: that of before, so that it need not where nothing has changed."""
        over = trio.Event()
        try:
            for _ in range(FORGET_AGAIN_MAX):
                passed = [self._passed.get(ino, 0) for ino in task.inos]
                if seen == passed or self.kernel is None:
                    break
                seen, task.forgets = passed, task.forgets + 1
                task.keeps_out = over if task.forgets > FORGET_OPENLY else None
                await self.kernel.forget(task.inos)
        finally:
            task.keeps_out = None
            over.set()
        return seen

    async def _acknowledge(self, member: int, answer: api.Recalled) -> None:
        """Tell whoever recalled, once: it recalls again where it does not hear of it. Trying on would hold up all that
        is asked here, also of its successor."""
        caller = self._members.get(member)
        if caller is None:  # it is a member no more, and cannot lead
            return
        covered = self._leases.held(self._now_s()) and self._leases.term == answer.number >> RECALLS_BITS
        try:
            await caller.call(replace(answer, covered=covered), timeout_s=ACKNOWLEDGE_S)
        except FsError as error:
            self._failed += 1
            log.info("recall %d could not be acknowledged: %s", answer.number, error)

    def statistics(self) -> dict[str, Any]:
        return {"recalls_under_way": len(self._running), "recalls_unacknowledged": self._failed}
