"""Names that the kernel keeps: which, for how long, and how it is told to forget them.

What is recalled is forgotten one by one, by calls from a thread that wait for the lock of the directory. No recall may
wait for a handler that waits for the leader (rule 5), and the kernel holds that lock for every look-up, listing and
change under way there. So where one is, or the thread meets one, all names of the mount are made void instead, by
raising its epoch, which takes no lock.

A name goes also when the inode that it means is recalled. Where the kernel believes a name it does not ask for the
attributes behind it before it decides by them who may change the file, or remove it from a sticky directory; so no name
is told without attributes that it may believe, either.

Raising the epoch has a price: at the next look the kernel throws away every name of the mount that it meets, with the
pages of files that are not open and with whatever is mounted on it, in any namespace; and an overlayfs that shows it
answers ESTALE. So a directory where it had to be done is not told of for a while, longer each time (``Cooling``). While
something is mounted inside the mount or shows it so, and where the kernel knows no epochs, it is told names for so
short a time only (``BRIEF_S``) that waiting until that is over takes the epoch's place.

What is told has to be remembered, and who walks a large tree is told more within one lease than there is memory for.
To tell nothing more would make every program here ask for each part of each path. So beyond half of that memory names
are told for a short time (``SHORT_S``), in which a walk makes all the use of them that it ever will.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Protocol

import trio

from fusefs.mount.arrival import Answered
from fusefs.mount.kernel import MARGIN_S
from fusefs.mount.names import Arriving, Busy, Cooling, Names, ToldNames, Voided
from fusefs.mount.notify import Notifier
from fusefs.mount.pages import LOOK_S, THREADS_MAX
from metadata.api import Attr
from node.host.identity import rests
from node.threads import in_thread
from node.wire.limits import SESSION_LEASE_S

NEGATIVE_AFTER = 3  # a missing name that was asked for so often is believed to be missing by the kernel too
ASKED_MAX = 4096
LISTED_MAX = 256
PROOF_S = 0.05  # until a reply that no lock orders has arrived, if its thread gets a CPU
BRIEF_S = 0.2
SHORT_S = 1.0  # and they are remembered for twice as long
NAMES_MAX = 1024  # taken back one by one in one recall; more of them would cost others more than the epoch costs us
LOCK_S = 0.1  # a lock that we know nothing of is waited for so long, and so is a thread that gets no CPU
INSIDE_S = 1.0  # and a look at what is mounted inside


class LeasedNames(Protocol):
    """How long names stay true: ``fusefs.client.leased.Leased``."""

    def name_left_s(self, parent: int, name: bytes, ino: int) -> float: ...

    def name_known(self, parent: int, name: bytes) -> bool: ...


def _life_s(granted_s: float) -> float:
    return 2 * SHORT_S if granted_s <= SHORT_S else SESSION_LEASE_S


class KernelNames:
    """The names of one mount. Where ``notifier`` cannot take them back they are never kept. ``clock_s`` is the one that
    time-outs go by, ``busy`` tells which directories the kernel has locked, ``wanted`` which others are likely to ask
    for."""

    def __init__(
        self, leased: LeasedNames, notifier: Notifier, clock_s: Callable[[], float], busy: Busy,
        wanted: Callable[[int, float], bool], bytes_max: int,
    ) -> None:
        self._leased = leased
        self._notifier = notifier
        self._clock_s = clock_s
        self._busy = busy
        self._wanted = wanted
        self.voided = Voided(clock_s)
        self._told = ToldNames(self.voided.over)
        self._bytes_max = bytes_max  # beyond it only the rest of a page is told, and what renames carry over
        self._short_s = 0.0  # until when names are told for a short time, however few they are
        self._asked: OrderedDict[tuple[int, bytes], int] = OrderedDict()  # missing names -> how often
        self._cooling = Cooling()
        self._arriving = Arriving(PROOF_S, rests)
        self._lookers, self._listers = Answered(), Answered()  # for who takes longer than that
        self._listed: dict[int, float] = {}  # directories of which a page was told, when last
        self._renamed: Names = {}  # names carried over without a lease
        self._going: Names = {}  # and those of them that ``forget_renamed`` has in hand
        # Who takes names back that may be believed: where, and of which inodes
        self._forgetting: dict[trio.Event, tuple[set[int], set[int]]] = {}
        self._threads = trio.CapacityLimiter(THREADS_MAX)  # their own: each may wait for a lock that a user keeps
        self._long_s = 0.0  # until when it may believe what it was not told briefly
        self._contended = 0
        self.on_renamed: Callable[[], None] = lambda: None  # ``forget_renamed`` has something to do
        self.crowded = False  # something is mounted inside or shows it, as was seen lately
        self.look_inside: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint  # sees to it that this is true now

    # --- time-outs ----------------------------------------------------------------------------------------------

    @property
    def _brief(self) -> bool:
        return self.crowded or not self._notifier.epochs

    def granted_s(self, parent: int, leased_s: float) -> float:
        """How long it may believe names in this directory that stay true for so long. It is told none by this."""
        left_s, now_s = leased_s - MARGIN_S, self._clock_s()
        if left_s <= 0 or not self._notifier.names_too or self._wanted(parent, now_s):
            return 0.0
        weight = self._told.weight(now_s)
        if weight >= self._bytes_max or not self._cooling.allows(parent, now_s):
            return 0.0
        if self._brief:
            return min(left_s, BRIEF_S)
        if 2 * weight >= self._bytes_max or now_s < self._short_s:
            left_s = min(left_s, SHORT_S)
        if self._long_s < now_s + left_s:
            self._long_s = now_s + left_s
        return left_s

    def outrun(self) -> None:
        """Leases are taken back in bulk while the kernel still believes what they cover, as during such a walk. What is
        told next had better be over by then."""
        self._short_s = self._clock_s() + SHORT_S

    def name_s(self, parent: int, name: bytes, ino: int, thread: int | None = None) -> float:
        """Return the time-out for a name that is sent now, and record it as cached. Pass the asking ``thread`` if the
        look-up may be a revalidation: that reply does not arrive under the directory's lock, so it is tracked."""
        return self.tell_s(parent, name, ino, self._leased.name_left_s(parent, name, ino), thread)

    def tell_s(self, parent: int, name: bytes, ino: int, leased_s: float, thread: int | None) -> float:
        """``name_s`` for a caller that knows already how long the name's lease lasts."""
        left_s = self.granted_s(parent, leased_s)
        if left_s:
            now_s = self._clock_s()
            self._told.tell(parent, ((name, ino),), now_s, _life_s(left_s))
            if thread is not None:
                self._arriving.sent(thread, parent, now_s)
                self._lookers.sent(thread, parent)
        return left_s

    def listed(self, parent: int, entries: Mapping[bytes, Attr], granted_s: float) -> None:
        """Entries go into a page of a directory, for as long as was granted."""
        now_s = self._clock_s()
        self._told.tell(parent, [(name, attr.ino) for name, attr in entries.items()], now_s, _life_s(granted_s))
        self._listed[parent] = now_s
        if len(self._listed) > LISTED_MAX:
            self._listed = {parent: at_s for parent, at_s in self._listed.items() if at_s > now_s - PROOF_S}

    def page_sent(self, parent: int, thread: int) -> None:
        """A page of a directory goes to this thread now."""
        self._listers.sent(thread, parent)

    def missing_s(self, parent: int, name: bytes) -> float:
        """How long it may believe that there is no such name. Not before it was asked for some times: one that is
        about to be created is not."""
        key = parent, name
        asked = self._asked.pop(key, 0) + 1
        self._asked[key] = asked
        if len(self._asked) > ASKED_MAX:
            self._asked.popitem(last=False)
        return self.name_s(parent, name, 0) if asked >= NEGATIVE_AFTER else 0.0

    def proven(self, thread: int) -> None:
        """This thread asks for something: what it was told before has arrived."""
        self._arriving.proven(thread)
        self._lookers.proven(thread)
        self._listers.proven(thread)

    def watch_threads(self, nursery: trio.Nursery) -> None:
        """See who has run since he was told names, before a recall has to know."""
        nursery.start_soon(self._lookers.watch)
        nursery.start_soon(self._listers.watch)

    def told(self, parent: int, name: bytes, now_s: float) -> bool:
        """Whether the kernel may believe something of this name."""
        return self._told.told(parent, name, now_s)

    def means(self, parent: int, name: bytes) -> int:
        """What it was told that this name means, unless that was taken back; else 0."""
        return self._told.means(parent, name)

    def named(self, ino: int) -> bool:
        """Whether the kernel may believe that a name means this inode."""
        return self._told.named(ino, self._clock_s())

    # --- our own changes ----------------------------------------------------------------------------------------

    def creating(self, parent: int, name: bytes) -> None:
        """This name is about to come into being."""
        self._asked.pop((parent, name), None)

    def renaming(self, parent: int, name: bytes, new_parent: int, new_name: bytes) -> tuple[int, ...]:
        """The kernel is about to carry what it believes of one name over to another, and back in an exchange. Return
        what it takes them to mean, as far as it was told."""
        now_s = self._clock_s()
        told = self._told.told
        if self._forgetting or told(parent, name, now_s) or told(new_parent, new_name, now_s):
            ino, replaced = self._told.means(parent, name), self._told.means(new_parent, new_name)
            self._told.tell(parent, ((name, replaced),), now_s, SESSION_LEASE_S)
            self._told.tell(new_parent, ((new_name, ino),), now_s, SESSION_LEASE_S)
            return ino, replaced
        return ()

    def stay(self, old: tuple[int, bytes], new: tuple[int, bytes], meant: tuple[int, ...]) -> None:
        """Undo ``renaming`` after a rename has failed: both names mean what it has returned."""
        for (parent, name), ino in zip((old, new), meant):
            self._told.tell(parent, ((name, ino),), self._clock_s(), SESSION_LEASE_S)

    def renamed(self, parent: int, name: bytes, new_parent: int, new_name: bytes) -> None:
        """A rename is over. Queue each name that has no lease for ``forget_renamed``: it would never be recalled.
        And both where one has not gone yet: what is carried on from there may be wrong by now."""
        places = (parent, name), (new_parent, new_name)
        onward = any(
            changed in names.get(directory, ())
            for names in (self._renamed, self._going) if names for directory, changed in places
        )
        for directory, changed in places:
            if onward or not self._leased.name_known(directory, changed):
                self._renamed.setdefault(directory, {})[changed] = 0
                self.on_renamed()

    async def forget_renamed(self) -> None:
        """Return when the kernel believes none of the names that were carried over without a lease. Others are
        not taken: the directory may be leased, so that there are always more, and recalls wait for this."""
        self._going, self._renamed = self._renamed, {}
        try:
            if self._notifier.names_too:
                await self._forget(self._going, dict)
        finally:
            self._going = {}

    # --- forgetting ---------------------------------------------------------------------------------------------

    async def forget(self, inos: Collection[int]) -> None:
        """Return when no name in these directories, and none of these inodes, is believed any more."""

        def take() -> Names:
            now_s = self._clock_s()
            names = self._told.take(inos, now_s)
            for parent, children in self._told.take_of(inos, now_s).items():
                names.setdefault(parent, {}).update(children)
            return names

        places = {*inos, *self._told.parents_of(inos)} if self._forgetting else set()
        earlier = [
            done
            for done, (parents, meant) in self._forgetting.items()
            if not parents.isdisjoint(places) or not meant.isdisjoint(inos)  # an epoch makes us forget their places
        ]
        await self._forget(take(), take, NAMES_MAX + len(inos))  # each inode costs such a call anyway
        for done in earlier:  # what they have in hand was not there to be taken
            await done.wait()

    async def forget_all(self) -> None:
        """Return when no name is."""
        names, earlier = self._told.take_all(self._clock_s()), list(self._forgetting)
        self.voided.resumed()
        await self._forget(names, lambda: self._told.take(names, self._clock_s()))
        for done in earlier:  # as in ``forget``; nobody else waits for what goes after a rename
            await done.wait()

    async def _forget(self, names: Names, again: Callable[[], Names], most: int = NAMES_MAX) -> None:
        """``again``: takes those that a rename has carried over meanwhile. ``most``: of them, to go one by one."""
        done = trio.Event()
        parents, meant = self._forgetting[done] = set(), set()
        try:
            while names:
                parents.update(names)
                meant.update(*map(dict.values, names.values()))
                at_once = self._busy.any_of(names) or sum(map(len, names.values())) > most
                at_once = at_once and not self._listers.late(names)  # only the lock comes after such a page for certain
                if (at_once and await self._void(names, again)) or await self._forget_one_by_one(names, again):
                    self.voided.add(names)
                    return
                names = again()
        finally:
            del self._forgetting[done]
            done.set()

    async def _forget_one_by_one(self, names: Names, again: Callable[[], Names]) -> bool:
        """Returns True when the thread met a lock, or a reply does not arrive, and they are void instead."""
        await self._arrived(names)
        if not await self._lookers.have_run(names, LOCK_S) and await self._void(names, again):
            return True
        void = False
        async with trio.open_nursery() as nursery:
            done = trio.Event()

            async def forget() -> None:
                await in_thread(self._notifier.forget_names, names, abandon_on_cancel=True, limiter=self._threads)
                done.set()

            nursery.start_soon(forget)
            patience = trio.current_time() + LOCK_S
            while not done.is_set() and not void:
                with trio.move_on_after(LOOK_S):
                    await done.wait()
                met = self._busy.any_of(names) or trio.current_time() > patience
                void = not done.is_set() and met and await self._void(names, again)
            nursery.cancel_scope.cancel()  # the thread goes on, for nobody
        return void

    async def _arrived(self, names: Names) -> None:
        """Wait until what was sent about these directories has arrived. Not for what is sent from now on: where a file
        is recalled, other names of its directory are still told, maybe without a pause."""
        began_s = self._clock_s()
        while True:
            left_s = self._arriving.left_s(names, self._clock_s(), began_s)
            if left_s <= 0:
                return
            await trio.sleep(min(left_s, LOOK_S))

    async def _void(self, parents: Collection[int], again: Callable[[], Names]) -> bool:
        """Make all names void, or at least those in hand of these directories. False where this cannot be done."""
        now_s = self._clock_s()
        for parent in parents:
            self._cooling.cool(parent, now_s)
        self._contended += 1
        if not await self._raise_epoch():
            return await self._outlive(again)
        # A page on its way takes the epoch in which it arrives: those of other directories are still to be recalled
        late = {parent: at_s for parent, at_s in self._listed.items() if at_s + PROOF_S > now_s}
        late = dict.fromkeys(self._listers.late(), now_s - PROOF_S) | late
        self.voided.add(self._told.take_all(now_s, but=late.keys() - parents))
        if listed := [late[parent] for parent in parents if parent in late]:
            await trio.sleep(max(0.0, max(listed) + PROOF_S - now_s))
            await self._listers.have_run(parents, MARGIN_S)
            return await self._raise_epoch()
        return True

    async def _raise_epoch(self) -> bool:
        """Not while something is mounted inside or shows it, which would be gone. Nor where that takes long to find
        out, as any user can have it: a recall that is not answered costs the session."""
        if not self.crowded:
            with trio.move_on_after(INSIDE_S) as looking:
                await self.look_inside()
            self.crowded |= looking.cancelled_caught
        return not self.crowded and self._notifier.epochs and self._notifier.forget_all_names()

    async def _outlive(self, again: Callable[[], Names]) -> bool:
        """Wait until what was told briefly is over: nothing more is told of what is recalled, but renames may carry
        names into it. Not for others: a directory that only has a name of it stays leased, and renames there may never
        end. False where the kernel may have been told for longer."""
        while self._clock_s() >= self._long_s:
            await trio.sleep(PROOF_S + BRIEF_S)
            now_s = self._clock_s()
            if not (carried := again()):
                return True
            if now_s < self._long_s:  # these are not waited for, so they stay to be recalled
                for parent, names in carried.items():
                    self._told.tell(parent, names.items(), now_s, SESSION_LEASE_S)
        return False

    def statistics(self) -> dict[str, Any]:
        return {
            "names_bytes": self._told.weight(self._clock_s()),
            "names_bytes_max": self._bytes_max,
            "names": len(self._told),
            "asked": len(self._asked),
            "contended": self._contended,
            "brief": int(self._brief),
        }
