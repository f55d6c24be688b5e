"""What the kernel may keep of our answers, for how long, and how it is told to forget.

A time-out never exceeds what is left of the leases, less a margin for the way of the reply. What is recalled is
forgotten at once: attributes inode by inode, by a call that waits for nobody; names as ``entries`` says.

Replies that the kernel has not looked at yet: it compares attributes from look-ups and getattrs with what was
invalidated after it *asked*, so a recall that overtakes them makes them void. Names arrive under the directory's lock,
for which the thread waits. Two things need care here: attributes in replies to changes are not compared, and get no
time unless the inode is new to the kernel; and a look-up that only revalidates a name holds no lock: such replies are
given time to arrive (``Arriving``, ``Answered``). An inode that the kernel does not know yet it cannot forget: it is
told again until it can.

Pages that programs have mapped for writing may hold bytes that we know nothing of (rule 8). So of files that are open
for reading and writing, which mapping takes, the pages go too when their lease is recalled: the kernel writes back what
is dirty, and is answered at once. That waits for pages that are locked, and not for ever (``pages``). Who reads such a
page does not wait for the recall, is answered again by the service until a lease covers what it has read
(``Session.read``, ``held``), and where the recall has met it the pages go once more.

Pages of files that are open for reading go with the recall as well, whether or not attributes are believed: read(2)
would ask for those first, but mappings, sendfile(2) and splice(2) take the pages that are there. Where they are locked
for too long they stay in doubt (``KernelView.doubt``), and go before anybody is told of new data: the kernel would take
the new size first, and who reads meanwhile would see zeros behind the old end.

Void means also that who had asked goes on with the attributes that were there before. So those that were sent a moment
ago are given time to arrive before they are recalled, and those whose time is over, with the margin, are not recalled
at all: the kernel counts it in ticks, and from when the thread that asked runs again. A reader does not depend on that.
Of a longer file the kernel is told before he is answered (``Notifier.extend``); what he reads in a shorter one, and
ends before the file that he sees does, is refused once (``fusefs.mount.crossing``). Both cost time, so what was
recalled lately is opened for direct I/O (``contended``), which asks us for bytes and size together.

Access control lists have no time-out. The kernel forgets them with a recall, and before it asks for attributes; but not
when those come with a name that is new to it. So where lists may have changed while nothing was believed, and so
nothing recalled, attributes get no time until it has asked for them by themselves.

A directory's own attributes the kernel forgets with each change by name, and asks for them before the next one, because
it checks permissions. They are answered by the extension, where a lease says that they are true (``show``); and so is,
where all names are known, that the one which is about to be made is not there. The kernel does not keep that.

Listings are kept as pages of the directory. Each opening asks us, and after a recall the kernel is not allowed to go on
with what it has; it also compares mtime, which somebody may have set back, when it begins. What is open at that moment
may be read again from its beginning: there the pages go with the recall. And once more before the reader is told the
end: the kernel fills them in his time, maybe from a reply that the recall has overtaken.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import trio
from msgspec import Struct
from msgspec.structs import replace

from fusefs.mount.arrival import ARRIVAL_S
from fusefs.mount.attributes import IO_BYTES
from fusefs.mount.entries import KernelNames, LeasedNames
from fusefs.mount.incapable import Incapable
from fusefs.mount.kernel import MARGIN_S, KernelView
from fusefs.mount.mapped import Mappable
from fusefs.mount.names import Busy
from fusefs.mount.notify import Notifier
from fusefs.mount.pages import CHANGED, READ, Pages, Patience
from fusefs.mount.wanted import WANTED_S, Wanted
from metadata.api import Attr
from node.threads import in_thread
from node.wire.limits import KERNEL_NAMES_BYTES

INLINE_MAX = 16  # inodes; a thread hop costs as much as many of them
BULK_MIN = 512  # inodes in one recall
LISTINGS_MAX = 16_384
TIDIED_MAX = 64  # at a time: more go than come
SHOWN_S = 1.0  # what is to be believed for less is promised anew
CONTENDED_S = 3.0  # a file is opened for direct I/O for so long after a recall
CONTENDED_MAX = 4096
AGAIN_S_MIN = 0.0005
AGAIN_S_MAX = 0.05
AGAIN_S = 1.0  # in all, until an inode that is not known is believed to be none

Entry = tuple[bytes, Attr, int]  # of a listing: name, attributes, and where the next one is
Page = Sequence[Entry]


class Leased(LeasedNames, Protocol):
    """How long names, attributes and listings stay true: ``fusefs.client.leased.Leased``."""

    def directory(self, ino: int) -> tuple[Attr | None, dict[bytes, int] | None]: ...

    def attr_left_s(self, attr: Attr) -> float: ...

    def listing(self, ino: int) -> tuple[float, Callable[[bytes, Attr], bool]]: ...

    def alone(self, ino: int) -> bool: ...

    def busy(self, ino: int) -> bool: ...

    def owned_since(self, attr: Attr) -> int: ...


class Shown(Protocol):
    """What the kernel is told of directories without asking us: fusefs.mount._fuseops."""

    def show(self, attr: Attr, unit_bytes: int, left_s: float, names: dict[bytes, int] | None, /) -> None: ...

    def hide(self, ino: int, /) -> float | None: ...

    def take_told(self, ino: int, /) -> int: ...

    def hide_all(self) -> None: ...

    def pass_end(self, ino: int, passed: bool, /) -> None: ...


class _Told(Struct, frozen=True, gc=False):
    """When the kernel was sent attributes, and until when it may believe them. ``thread``: the only one that was
    answered so since the last change; 0: not known."""

    at_s: float
    until_s: float
    thread: int = 0


class KernelCache:
    """The kernel's caches of one mount. Where ``notifier`` cannot take names back they are never cached there.
    ``clock_s`` stands still while the machine sleeps, as time-outs do: by that of leases they would seem to be over,
    and not be taken back. ``busy`` tells which directories the kernel has locked. ``run`` is a task that it needs."""

    def __init__(
        self,
        leased: Leased,
        view: KernelView,
        notifier: Notifier,
        clock_s: Callable[[], float],
        busy: Busy,
        names_bytes_max: int = KERNEL_NAMES_BYTES,
        mapped: Mappable | None = None,
        incapable: Incapable | None = None,
        shown: Shown | None = None,
    ) -> None:
        self._leased = leased
        self._view = view
        self._clock_s = clock_s
        self._attrs: OrderedDict[int, _Told] = OrderedDict()  # inodes whose attributes the kernel may believe, by age
        self._tidy_at_s = -math.inf
        self._wanted = Wanted(leased.busy)
        self.names = KernelNames(leased, notifier, clock_s, busy, self._wanted.now, names_bytes_max)
        self._recalled: OrderedDict[int, float] = OrderedDict()  # inodes by the time when they were recalled last
        self._wake = trio.Event()
        self.names.on_renamed = lambda: self._wake.set()
        self._notifier = notifier
        self._mapped = mapped or Mappable()
        self.pages = Pages(view, self._mapped, notifier)
        self._incapable = incapable
        self._shown = shown
        self._listings: dict[int, float] = {}  # directories whose listing the kernel keeps, and until when
        self._open: set[int] = set()  # those that somebody has open
        self._overtaken: set[int] = set()  # those of them that were recalled, until the reader comes to an end
        self._counts = {"again": 0}

    # --- time-outs ----------------------------------------------------------------------------------------------

    def attr_s(self, attr: Attr, thread: int = 0) -> float:
        """How long the kernel may believe attributes that are sent to it now, before anything else is awaited."""
        return self._attr_s(attr, self._leased.attr_left_s(attr), thread)

    def _attr_s(self, attr: Attr, leased_s: float, thread: int = 0) -> float:
        left_s, now_s = leased_s - MARGIN_S, self._clock_s()
        older = self._attrs.pop(attr.ino, None)
        if left_s <= 0 or self._wanted.asks(attr.ino, now_s) or self._acls_lag(attr, older, now_s):
            left_s = 0.0
        until_s = now_s + left_s + MARGIN_S if left_s else now_s
        if older is not None:
            until_s = max(until_s, older.until_s)  # the kernel may take no notice of this answer, or not yet
            thread = thread if thread == older.thread else 0
        self._attrs[attr.ino] = _Told(now_s, until_s, thread)
        if now_s >= self._tidy_at_s:
            self._tidy(now_s)
        return left_s

    def _acls_lag(self, attr: Attr, older: _Told | None, now_s: float) -> bool:
        """Whether the kernel may have lists that others have changed since."""
        lag = self._view.acls_lag(attr)
        if lag and older is not None and older.until_s > now_s:  # nothing was recalled: the changes are its own
            self._view.acls_hold(attr)
            return False
        return lag

    def _tidy(self, now_s: float, added: int = 1) -> None:
        """Let go of the oldest of what was told, as far as it is over; the newest is not."""
        for _ in range(TIDIED_MAX + added):
            ino, told = next(iter(self._attrs.items()))
            if told.until_s > now_s or told.at_s + ARRIVAL_S > now_s:
                self._tidy_at_s = now_s + ARRIVAL_S
                return
            del self._attrs[ino]

    def overtake(self, ino: int, thread: int) -> None:
        """A thread has changed names in this, its name or its extended attributes. The kernel forgets its attributes
        then, but would take those of before from another thread that has not looked at its answer yet.
        ``thread`` 0 stands for all of a pid namespace that we cannot see."""
        self._wanted.changed(ino, self._clock_s(), alone=self._leased.alone(ino))
        told = self._attrs.get(ino)
        if told is None:
            return
        other = 0 if self._shown is None else self._shown.take_told(ino)
        if not thread or told.thread != thread or (other and other != thread):
            self._attrs[ino] = replace(told, thread=thread)
            if told.until_s > self._clock_s():
                self._notifier.forget_attributes((ino,))

    def show(self, ino: int, thread: int = 0) -> None:
        """Names of this directory were just changed from here. The kernel asks for its attributes before the next one,
        and whether what it is to make is there already, and is told how it is now, as long as it may believe that."""
        self.overtake(ino, thread)
        shown = self._shown
        attr, names = self._leased.directory(ino)
        if shown is None or attr is None:
            return
        now_s, older = self._clock_s(), self._attrs.get(ino)
        if self._wanted.asks(ino, now_s):
            return
        if older is None or older.until_s - MARGIN_S < now_s + SHOWN_S:
            left_s = self._leased.attr_left_s(attr) - MARGIN_S
            if left_s <= 0 or self._acls_lag(attr, older, now_s):
                return
            self._attrs.pop(ino, None)  # what may be told must be known, or it would not be taken back
            older = self._attrs[ino] = replace(older or _Told(0.0, 0.0, thread), until_s=now_s + left_s + MARGIN_S)
        shown.show(attr, IO_BYTES, older.until_s - MARGIN_S - now_s, names)

    def changed(self, inos: Iterable[int]) -> None:
        """These were changed from here: the extension stops answering for them (``show``)."""
        if self._shown is not None:
            for ino in inos:
                self._shown.hide(ino)

    def kept(self, attr: Attr) -> Attr | None:
        """What is told for no time at all to who reads a file that only programs here have changed, so that the kernel
        keeps the pages that they have written. None: the truth."""
        if self._shown is None:  # nobody tells readers from those who want to know the time
            return None
        mtime_ns = self._view.kept_ns(attr, self._leased.owned_since(attr))
        if mtime_ns is None:
            return None
        self.attr_s(attr)
        return replace(attr, mtime_ns=mtime_ns)

    def knows_end(self, attr: Attr) -> bool:
        """Whether the kernel lets a file end where these say, whatever it makes of the next answer, and nobody else can
        move that end before a recall. So it is of what is written here, whose attributes get no time."""
        sizes = self._view.sizes(attr.ino)
        return sizes.shown <= attr.size <= sizes.least and self._leased.owned_since(attr) != 0

    def marked(self, attr: Attr) -> Attr | None:
        """What is told for no time at all to who reads a file that others have cut and left its mtime, so that the
        kernel takes the size and drops the pages. None: the truth."""
        return None if self._shown is None else self._view.marked(attr)

    def made_s(self, parent: int, name: bytes, attr: Attr, thread: int = 0, *, new: bool) -> tuple[float, float]:
        """How long it may believe attributes and name of what was just made, ``new`` to it: where others look at the
        directory they are likely to come for that next, and would have to wait for its being taken back."""
        if not self._leased.alone(parent) or self._wanted.asks(parent, self._clock_s()):
            self._wanted.note((attr.ino,), self._clock_s())
            return 0.0, 0.0
        attr_s = self.attr_s(attr, thread) if new else 0.0
        leased = attr_s or self._leased.alone(attr.ino)
        return attr_s, self.names.name_s(parent, name, attr.ino) if leased else 0.0

    def entries_s(self, parent: int, page: Iterable[Entry], *, bare: bool) -> Iterator[tuple[float, float] | None]:
        """Yield the time-outs of attributes and name for each entry as it goes into a reply; await nothing in between.

        None: its attributes would save no question. So it is where the kernel may not believe the name, for it then
        asks before anybody looks at the file. And, where entries can go ``bare``, if it believes both already, as when
        one name has changed among many."""
        names, view = self.names, self._view
        leased_s, holds = self._leased.listing(parent)
        name_s, now_s = names.granted_s(parent, leased_s), self._clock_s()
        if not name_s:
            self._outdate(parent, now_s + WANTED_S)
        for name, attr, _ in page:
            if bare and (until_s := view.listed_s(attr)) > now_s + SHOWN_S and names.means(parent, name) == attr.ino:
                self._outdate(parent, until_s)
                yield None
            elif name_s and holds(name, attr):
                attr_s = self._attr_s(attr, leased_s)
                named = attr_s and not view.access_lags(attr)
                if named:
                    names.listed(parent, {name: attr}, name_s)
                yield attr_s, name_s if named else 0.0
            else:
                yield None

    def plain_entry_s(self, parent: int, name: bytes, attr: Attr, thread: int, leased_s: float) -> tuple[float, float]:
        """A look-up is answered with an inode that is ``KernelView.plain``, and stays so named for ``leased_s``. Return
        how long attributes and name may be believed."""
        attr_s, again = self._attr_s(attr, leased_s, thread), self._view.knows(attr.ino)
        name_s = attr_s and self.names.tell_s(parent, name, attr.ino, leased_s, thread if again else None)
        self._view.plainly((attr,), self._clock_s() + name_s)
        return attr_s, name_s

    def plain_entries(self, parent: int, page: Page) -> tuple[dict[bytes, Attr], float, float]:
        """The entries of a page that are ``KernelView.plain`` and worth telling; time-outs of attributes and names.
        They need no ``entries_s``: ``told_plainly`` is due for those that have gone, before anything is awaited."""
        leased_s, holds = self._leased.listing(parent)
        name_s, now_s = self.names.granted_s(parent, leased_s), self._clock_s()
        view, written, wanted = self._view, self._mapped.written, self._wanted.now
        plain = {
            name: attr
            for name, attr, _ in (page if name_s else ())
            if view.listed_s(attr) <= now_s + SHOWN_S and holds(name, attr) and view.plain(attr)
            and not written(attr.ino) and not wanted(attr.ino, now_s)
        }
        return plain, leased_s - MARGIN_S, name_s

    def told_plainly(self, parent: int, entries: Mapping[bytes, Attr], attr_s: float, name_s: float) -> None:
        """Record those of ``plain_entries`` that went into the reply. ``entries`` must not be empty."""
        now_s, attrs = self._clock_s(), self._attrs
        told = _Told(now_s, now_s + attr_s + MARGIN_S)
        for attr in entries.values():
            older = attrs.pop(attr.ino, told)
            attrs[attr.ino] = told if older.until_s <= told.until_s else _Told(now_s, older.until_s)
        self._tidy(now_s, len(entries))
        self._view.plainly(entries.values(), now_s + name_s)
        self.names.listed(parent, entries, name_s)

    def _outdate(self, ino: int, at_s: float) -> None:
        """From then on another listing would tell more than the one that is kept."""
        if at_s < self._listings.get(ino, at_s):
            self._listings[ino] = at_s

    # --- listings -----------------------------------------------------------------------------------------------

    def lists(self, ino: int) -> bool:
        """Whether the kernel may keep a listing for who opens a directory now. Only one does at a time: who has read a
        part of it goes on there by its offset, and would be misled by what another has had put there since."""
        return ino not in self._open

    def keeps_listing(self, ino: int) -> bool:
        """A directory of which all is known is opened: the kernel keeps its listing from now on. Return whether it may
        go on with the one it has kept before: as long as it believes what was told along with it. Once it does not, who
        looks at all files would have it ask for each, where another listing tells of all."""
        self._open.add(ino)
        now_s, until_s = self._clock_s(), self._listings.pop(ino, 0.0)
        kept = now_s < until_s
        if not kept:
            attr, _ = self._leased.directory(ino)
            until_s = now_s if attr is None else now_s + self._leased.attr_left_s(attr) - MARGIN_S
        self._listings[ino] = until_s
        if len(self._listings) > LISTINGS_MAX:
            del self._listings[next(iter(self._listings))]
        return kept

    def listed(self, attr: Attr, left_s: float) -> None:
        """An entry of a listing has gone with its attributes, and may be believed for so long."""
        self._view.listed(attr, self._clock_s() + left_s)

    def has_listing(self, ino: int) -> bool:
        """Whether ``lists`` and ``keeps_listing`` would both say yes."""
        return self.lists(ino) and self._clock_s() < self._listings.get(ino, 0.0)

    def recalls_listing(self, ino: int) -> bool:
        """Whether a recall comes before names change that are listed now, or have been since it was dropped."""
        return self._leased.listing(ino)[0] > 0 and ino not in self._overtaken

    def listing_overtaken(self, ino: int) -> bool:
        """Whether the listing that is kept may have been filled after a recall with what was sent before."""
        return ino in self._overtaken

    def _mark_overtaken(self, inos: Iterable[int], overtaken: bool) -> None:
        for ino in inos:
            if (ino in self._overtaken) != overtaken:
                self._overtaken ^= {ino}
                if self._shown is not None:
                    self._shown.pass_end(ino, overtaken)

    async def drop_listing(self, ino: int) -> None:
        """Return when the kernel has to begin anew with the listing that it keeps."""
        self._mark_overtaken((ino,), False)
        await self.pages.drop((ino,), READ)

    def opened_listing(self, ino: int) -> None:
        """A directory was opened while ``has_listing`` was true."""
        self._open.add(ino)

    def closed_listing(self, ino: int) -> None:
        """The handle for which the kernel keeps this listing is closed."""
        self._open.discard(ino)
        self._mark_overtaken((ino,), False)

    # --- forgetting ---------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Invalidate names that renames have carried over without a lease, and watch threads, until cancelled."""
        async with trio.open_nursery() as nursery:
            self.names.watch_threads(nursery)
            while True:
                await self._wake.wait()
                self._wake = trio.Event()
                await self.names.forget_renamed()

    def expire(self, inos: Collection[int], names: Collection[tuple[int, bytes]] = ()) -> bool:
        """These are about to be changed from here: have their attributes asked for again. Does not wait. Return
        whether the kernel asks for these names too, and shows nothing of the inodes that it has been told before."""
        if self._incapable is not None:
            self._incapable.forget(inos)
        for ino in inos:
            self._listings.pop(ino, None)
        now_s, told = self._clock_s(), self._believed(self._take(inos))
        unknown = self._notifier.forget_attributes(told) if told else []
        coming = {ino: told[ino] for ino in unknown if self._view.knows(ino)}
        self._attrs.update(coming)  # it will believe them: they are left to a recall
        return not (
            any(one.at_s > now_s - ARRIVAL_S for one in told.values())  # the reply that names it may be on its way
            or coming
            or any(ino in self._open for ino in inos)
            or self._mapped.changeable(inos)
            or any(self.names.told(parent, name, now_s) for parent, name in names)
        )

    async def ask_again(self, ino: int) -> None:
        """Return when the kernel asks for the attributes of a directory each time that it needs them, for a moment."""
        self._wanted.insist(ino, self._clock_s())
        self.changed((ino,))
        if ino in self._attrs:  # and stays: a recall must not take it for forgotten meanwhile
            await self._forget_attrs(self._believed({ino: self._attrs[ino]}))

    def yields(self, ino: int) -> bool:
        """Whether the kernel believes nothing of this inode. From then on others may change it: the same as a recall
        that finds nothing to forget."""
        if self.names.named(ino) or not self.expire((ino,)) or self._readers((ino,)):
            return False
        self._note((ino,))
        return True

    def contended(self, ino: int) -> bool:
        """Whether other mounts have changed this lately, so that an answer may be void by the time it arrives."""
        at_s = self._recalled.get(ino)
        return at_s is not None and self._clock_s() < at_s + CONTENDED_S

    def _note(self, inos: Collection[int]) -> None:
        """Others change these from now on."""
        if self._incapable is not None:
            self._incapable.forget(inos)
        self.changed(inos)
        self._wanted.note(inos, self._clock_s())
        self._view.lag(inos)
        self._view.outdate([ino for ino in inos if not self._mapped.readable(ino)])
        now_s, recalled = self._clock_s(), self._recalled
        for ino in inos:
            recalled[ino] = now_s
            recalled.move_to_end(ino)
        while recalled and (len(recalled) > CONTENDED_MAX or next(iter(recalled.values())) < now_s - CONTENDED_S):
            recalled.popitem(last=False)

    async def bring(self, ino: int) -> None:
        """Return when the kernel has written back what programs have changed in mapped pages of an inode."""
        await self.pages.drop(self._mapped.filled(self._mapped.changeable((ino,))), CHANGED)

    async def forget(self, inos: Collection[int]) -> None:
        """Return when nothing of these inodes is believed any more."""
        self._note(inos)
        for ino in inos:
            self._listings.pop(ino, None)
        await self.names.forget(inos)
        told = self._believed(self._take(inos))
        if len(told) >= BULK_MIN:
            self.names.outrun()
        # Where there are none nothing is told: that would make answers void for nothing
        await self._drop(self._mapped.filled(self._mapped.changeable(inos)), CHANGED)
        await self._forget_attrs(told)
        await self._drop(self._readers(inos), READ)
        if self._open:
            listed = [ino for ino in inos if ino in self._open]
            self._mark_overtaken(listed, True)
            await self.pages.drop(listed, READ)

    async def _drop(self, inos: Collection[int], patience: Patience) -> None:
        """Drop pages of open files; what is left stays in doubt. Others keep theirs until somebody opens them."""
        if inos:
            self._view.doubt(inos)
            await self.pages.drop(inos, patience)

    def _readers(self, inos: Collection[int] | None = None) -> list[int]:
        """Those of these, or of all, that may be mapped for reading, and may have pages."""
        return self._mapped.filled(self._mapped.read_only(inos))

    async def forget_all(self) -> None:
        """Return when nothing is believed any more."""
        if self._incapable is not None:
            self._incapable.forget_all()
        if self._shown is not None:
            self._shown.hide_all()
        self._listings.clear()
        self._view.lag([*self._attrs, *self._mapped.writable()])
        await self.names.forget_all()
        told = self._believed(self._take(list(self._attrs)))
        self._view.doubt(told)  # and no others: what nobody tells of them is compared
        await self._forget_attrs(told)
        self._mark_overtaken(self._open, True)
        await self._drop([*self._mapped.filled(self._mapped.changeable()), *self._open], CHANGED)
        await self._drop(self._readers(), READ)

    def _take(self, inos: Iterable[int]) -> dict[int, _Told]:
        """What the kernel was told of some inodes, and will not believe any more."""
        taken, now_s = {}, self._clock_s()
        for ino in inos:
            told = self._attrs.pop(ino, None)
            ago_s = None if self._shown is None else self._shown.hide(ino)
            if told is not None:
                taken[ino] = told if ago_s is None else replace(told, at_s=max(told.at_s, now_s - ago_s))
        return taken

    def _believed(self, taken: dict[int, _Told]) -> dict[int, _Told]:
        """What of that it believes now."""
        now_s = self._clock_s()
        return {ino: told for ino, told in taken.items() if told.until_s > now_s}

    async def _arrive(self, told: dict[int, _Told]) -> None:
        """Wait until the kernel has seen what it was told."""
        if told:
            wait_s = max(one.at_s for one in told.values()) + ARRIVAL_S - self._clock_s()
            if wait_s > 0:
                await trio.sleep(wait_s)

    async def _forget_attrs(self, told: dict[int, _Told]) -> None:
        inos = set(told)
        await self._arrive(told)
        end = trio.current_time() + AGAIN_S
        pause_s = AGAIN_S_MIN
        while inos:
            if len(inos) <= INLINE_MAX:
                unknown = self._notifier.forget_attributes(inos)
            else:
                unknown = await in_thread(self._notifier.forget_attributes, inos)
            inos = {ino for ino in unknown if self._view.knows(ino)}
            if not inos or trio.current_time() >= end:
                return
            self._counts["again"] += len(inos)
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, AGAIN_S_MAX)

    def statistics(self) -> dict[str, Any]:
        return {
            "attrs": len(self._attrs),
            "listings": len(self._listings),
            "recalled": len(self._recalled),
            **self.names.statistics(),
            **self._counts,
            **self.pages.counts,
            **{f"forgotten_{name}": count for name, count in self._notifier.counts.items()},
        }
