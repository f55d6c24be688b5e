"""Keeps the kernel from taking another mount's rename(2) for its own.

It locks the directories, finds the source, and looks the target up. Where both are one inode it returns 0 and tells us
nothing, as POSIX wants for two links. But its locks keep no other mount from making that very rename in between, and of
two workers that claim a job so, both would have it.

No look-up tells what it is for. So one is refused that finds an inode which its thread may have in hand under a name
that is gone: ESTALE has the kernel begin the call once more, and a rename then misses its source. The thread has that
name from its last look-up, or from the kernel's cache; which no recall can empty under those locks, but for making all
names void (``Voided``). Other calls are spared where they can be seen (``renaming``): those that make a name would not
begin anew, and the kernel drops an entry that is refused, with all that is mounted on it or below.

There is no third try. But who comes for both names again is no stat(2) or open(2). Where the source is gone once more
he is told that the target is missing, so that the kernel sends the rename, and the service decides.

Where the kernel has an old entry of the target it asks twice in one try, unless the first answer confirms that. A new
try is told from this by the question for the directory's attributes, which the kernel is made to forget.
"""

from __future__ import annotations

import stat
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from fusefs.client.leases import DOTS
from fusefs.client.newest import forget_thread, keep_newest
from fusefs.mount.names import Place, Void
from fusefs.mount.renaming import renames
from fusefs.mount.wanted import WANTED_S
from metadata.api import Attr
from node.host.identity import has_ended
from node.wire.errors import Code, FsError

AT_ONCE_S = 0.8 * WANTED_S  # for so long the kernel is certain to ask for the directory before it begins anew
TRIES_MAX = 4  # to see two names at one moment, while their inode changes
THREADS_MAX = 1024


@dataclass(slots=True)
class _Source:
    """What a thread has found. ``target``: the one name that it has looked up since."""

    name: Place
    ino: int
    target: Place | None = None


@dataclass(slots=True)
class _Refusal:
    """``repeats``: the thread has asked for nothing else since. ``final``: that was its second try. ``answered``: in
    that, it has been told of the target once."""

    source: Place
    target: Place
    code: Code
    at_s: float
    final: bool
    repeats: bool = True
    answered: bool = False


class Sources:
    """Of one mount. ``ask_again`` is that of ``KernelCache``, ``lately`` that of ``Voided``."""

    def __init__(
        self, lookup: Callable[[int, bytes], Awaitable[Attr]], ask_again: Callable[[int], Awaitable[None]],
        lately: Callable[[], Sequence[Void]], now_s: Callable[[], float],
    ) -> None:
        self._lookup = lookup
        self._ask_again = ask_again
        self._lately = lately
        self._now_s = now_s
        self._found: OrderedDict[int, list[_Source]] = OrderedDict()  # by thread, in its last two look-ups
        self._names: set[Place] = set()  # those of them that were not taken away here since, and some former ones
        self._refused: OrderedDict[int, _Refusal] = OrderedDict()  # by thread, until it is through with that call

    # --- what threads do ----------------------------------------------------------------------------------------

    def found(self, thread: int, name: Place, ino: int, *, kept: bool = False) -> None:
        """A look-up is answered with this inode; 0: with none. ``kept``: the kernel may keep the name."""
        sources = [
            _Source(one.name, one.ino, name) for one in self._found.pop(thread)
            if one.target is None and one.name != name and one.ino != ino
        ] if thread in self._found else []
        if (refusal := self._refused.get(thread)) is not None:
            both = name == refusal.target and any([one.name == refusal.source for one in sources])
            if refusal.final or refusal.answered or (not both and (name == refusal.target or not ino)):
                del self._refused[thread]
            refusal.repeats, refusal.answered = False, both
        if ino and not kept and name[1] not in DOTS:
            sources.append(_Source(name, ino))
            if len(self._names) >= 4 * THREADS_MAX:  # not by age: one walk would push out those of all who wait
                self._names &= {one.name for some in (sources, *self._found.values()) for one in some}
            self._names.add(name)
        if sources:
            self._found[thread] = sources
            if len(self._found) > THREADS_MAX:
                forget_thread(self._found, has_ended)

    def done(self, thread: int) -> None:
        """A thread opens or changes something: it has no source in hand."""
        if thread:
            self._let_go(thread)
        self._refused.pop(thread, None)

    def walks(self, thread: int) -> None:
        """A thread asks for attributes, as on its way along a path. A rename does not between its two look-ups."""
        if thread:
            self._let_go(thread)
        if (refusal := self._refused.get(thread)) is not None:
            refusal.repeats = False
            if refusal.final or refusal.answered:
                del self._refused[thread]

    def _let_go(self, thread: int) -> None:
        self._found.pop(thread, None)
        for void in self._lately():
            void.passed.add(thread)

    def unnamed(self, name: Place) -> None:
        """It is taken away or replaced here, under the lock that a rename of it would hold."""
        self._names.discard(name)
        for void in self._lately():
            void.unnamed(*name)

    # --- look-ups -----------------------------------------------------------------------------------------------

    def in_hand(self, thread: int, target: Place, attr: Attr, voids: Sequence[Void]) -> Place | None:
        """The other name under which a thread may have found what it is about to be told of."""
        source = None
        for one in self._found.get(thread, ()):
            if one.ino == attr.ino and one.target in (None, target) and one.name in self._names:
                source = one.name
        for void in voids:
            if thread not in void.passed:
                source = source or void.other_name(attr.ino, target)
        if source is None or source == target or target[1] in DOTS:
            return None
        return None if stat.S_ISDIR(attr.mode) and source[0] != target[0] else source  # the kernel sees that: ``moves``

    def repeats(self, thread: int) -> bool:
        """Whether ``repeat`` may raise."""
        return thread in self._refused and self._refused[thread].repeats

    def repeat(self, thread: int, target: Place) -> None:
        """A look-up begins. Raises what it was refused with in the same try."""
        if self.repeats(thread):
            refusal = self._refused[thread]
            refusal.repeats = False
            if refusal.target == target and self._now_s() < refusal.at_s + AT_ONCE_S:
                raise Refused(refusal.code)

    async def checked(self, thread: int, source: Place, target: Place, attr: Attr, *, told: bool) -> Attr:
        """What the target means, where that is not what was ``in_hand`` or the source still means it too. Else raises
        Refused, or as a look-up. ``told``: the kernel has heard that this directory is there. Then it has it under no
        other name, unless it has discarded that answer for an old entry of the target."""
        ino, second = attr.ino, self._second(thread, source, target)
        now: Attr | None = attr
        for left in reversed(range(TRIES_MAX if second or _linked(attr) else 0)):
            now = await self._find(source)
            if now is None:
                break
            attr = await self._lookup(*target)
            both = now.ino == ino and _linked(attr) and (now.version == attr.version or not left)
            if attr.ino != ino or both:
                return attr
        renaming = await renames(thread)
        if renaming is False or (renaming is None and told):
            return await self._lookup(*target)
        code = Code.NOT_FOUND if second and now is None else Code.STALE
        refusal = _Refusal(source, target, code, self._now_s(), second)
        await self._ask_again(target[0])
        self._let_go(thread)
        keep_newest(self._refused, thread, refusal, THREADS_MAX)
        raise Refused(code)

    def _second(self, thread: int, source: Place, target: Place) -> bool:
        """Whether a call comes for both names again. Threads that the mount cannot see all have the number 0."""
        before = self._refused.get(thread)
        if not thread or before is None or before.final or (before.source, before.target) != (source, target):
            return False
        return not before.answered or self._now_s() < before.at_s + AT_ONCE_S

    async def _find(self, name: Place) -> Attr | None:
        try:
            return await self._lookup(*name)
        except FsError as error:
            if error.code not in (Code.NOT_FOUND, Code.STALE):
                raise
            return None


class Refused(FsError):
    """An answer to one thread, which says nothing of the name."""

    def __init__(self, code: Code) -> None:
        super().__init__(code, "another mount has renamed it meanwhile")


def _linked(attr: Attr) -> bool:
    return attr.nlink > 1 and not stat.S_ISDIR(attr.mode)
