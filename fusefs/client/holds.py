"""Which removed inodes this mount still needs.

The service keeps an inode whose last name went for every session that may have it open. So a removal carries what
this mount does *not* hold, and what it was left with is released: at the last close, or at once. The other mounts'
removals arrive as the orphan list of a renewal.

Of a program that works in a directory, or has opened a pipe, nothing is told here. Where the service removes such an
inode for us it is held until the kernel forgets it, which that does at once unless somebody uses it. Not so what others
remove: the kernel keeps the name that it had, and the inode with it, for as long as memory is free. For so long a pipe
is held of which others have taken one name and we the last, unless that one is looked up or its directory removed.

A mount that vouches for an inode must not open it while the removal is under way: ``enter`` waits for the outcome.
"""

from __future__ import annotations

import logging
import stat
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple, Optional

import msgspec
import trio

from fusefs.client.files import File, Files
from fusefs.client.newest import keep_newest
from fusefs.client.session import Session
from fusefs.client.unwritten import Unwritten
from metadata.api import Attr, AttrResult, GetAttr, Release
from node.wire.errors import UNDECIDED, Code, FsError
from node.wire.limits import INLINE_EXTENTS_MAX, SUBMIT_EXTENTS_MAX

log = logging.getLogger(__name__)

HINTS_MAX = 32_768
RELEASED_MAX = 65_536
RELEASE_DELAY_S = 0.05  # for others to come along, as of a program that uses many temporary files
RELEASE_BATCH = SUBMIT_EXTENTS_MAX // INLINE_EXTENTS_MAX  # the service frees their extents within the one entry


class Last(NamedTuple):
    """How an inode was before its removal."""

    attr: Attr
    bare: bool  # known to have no extended attributes; they are not kept


class Holds:
    """Removals and opens of one mount, kept apart."""

    def __init__(self, session: Session, files: Files, unwritten: Unwritten, nursery: trio.Nursery) -> None:
        self._session = session
        self._files = files
        self._unwritten = unwritten
        self._nursery = nursery
        self._hints: OrderedDict[tuple[int, bytes], int] = OrderedDict()  # names as last seen; may be wrong
        self._removing: dict[int, trio.Event] = {}
        self._taking: dict[trio.Event, None] = {}  # in an order that a seed repeats
        self._doubted: OrderedDict[int, None] = OrderedDict()  # vouched for in removals that were not answered
        self._released: OrderedDict[int, None] = OrderedDict()  # gone for this mount
        # How those were that it has removed itself. Apart, or what other mounts remove would push them out
        self._last: OrderedDict[int, Last] = OrderedDict()
        self._kept: set[int] = set()  # removed by this mount, and held for the kernel
        self._queue: dict[int, None] = {}
        self._sending = False
        self.on_unlinked: Callable[[int, bool, int], None] = lambda ino, over, left: None  # Volume.on_unlinked
        self.may_be_used: Callable[[int], bool] = lambda ino: False  # the same

    # --- names --------------------------------------------------------------------------------------------------

    def hint(self, parent: int, name: bytes, ino: int) -> None:
        """Remember what a name was last seen to mean."""
        self._hints[parent, name] = ino
        self._hints.move_to_end((parent, name))
        if len(self._hints) > HINTS_MAX:
            self._hints.popitem(last=False)

    def hinted(self, parent: int, name: bytes) -> int:
        """What a name was last seen to mean; 0: unknown."""
        return self._hints.get((parent, name), 0)

    def drop_hint(self, parent: int, name: bytes) -> None:
        """The name means something else now, or nothing."""
        self._hints.pop((parent, name), None)

    @contextmanager
    def unnaming(self, *names: tuple[int, bytes]) -> Iterator[None]:
        """These are being taken away: until that is over, their hints tell which inodes it will change."""
        try:
            yield
        finally:
            for name in names:
                self.drop_hint(*name)

    # --- removals -----------------------------------------------------------------------------------------------

    @contextmanager
    def removing(self, ino: int) -> Iterator[tuple[int, ...]]:
        """While a removal of ``ino`` (0: unknown) is under way; yields what to vouch for with ``not_held``."""
        may_keep = not ino or self.may_be_used(ino)
        vouches = not may_keep and not self._files.opened(ino) and ino not in self._removing
        if vouches:
            self._removing[ino] = trio.Event()
        self.on_unlinked(ino, False, 0)
        try:
            with self.taking() if may_keep else nullcontext():
                yield (ino,) if vouches else ()
        except BaseException as error:
            if vouches and (not isinstance(error, FsError) or error.code in UNDECIDED):
                keep_newest(self._doubted, ino, None, RELEASED_MAX)
                if (file := self._files.get(ino)) is not None:
                    file.maybe_removed = True
            raise
        finally:
            self.on_unlinked(ino, True, 0)
            if vouches:
                self._removing.pop(ino).set()

    def is_removing(self, ino: int) -> bool:
        """Whether a removal of the inode is under way."""
        return ino in self._removing

    def removed(self, ino: int, nlink: int, held: bool, last: Optional[Last] = None, *, unseen: bool = False) -> None:
        """Take note of a removal's outcome. ``last``: how the inode was before, where that is known. ``unseen``: no
        other mount ever knew it."""
        if nlink:
            self.on_unlinked(ino, True, nlink)
        elif held and self.may_be_used(ino):
            self._kept.add(ino)
        else:
            self._nameless(ino, held, last, unseen=unseen)

    def _nameless(self, ino: int, held: bool, last: Optional[Last] = None, *, unseen: bool = False) -> None:
        file = self._files.get(ino)
        if file is not None and unseen:
            file.needless = True
        if not held:
            self._gone(ino, last)
        elif file is not None and self._files.opened(ino):
            file.removed = True
        else:
            self._release(ino, last)

    def last(self, ino: int) -> Optional[Attr]:
        """How an inode was that this mount has removed, and has no handle of. Programs may have it all the same: a
        directory that they work in, a pipe that they have opened."""
        last = self._last.get(ino)
        return None if last is None else msgspec.structs.replace(last.attr, nlink=0)

    def bare(self, ino: int) -> bool:
        """Whether it is such an inode, to be shown without extended attributes. STALE for a file that may have had
        some: Linux then looks its name up again, and finds the file that has replaced it. Directories and pipes are
        still in use, and each access to them asks for their ACL."""
        last = self._last.get(ino)
        if last is not None and not last.bare and stat.S_ISREG(last.attr.mode):
            raise FsError(Code.STALE, f"inode {ino} was removed")
        return last is not None

    def orphans(self, inos: Sequence[int]) -> None:
        """The service says that this session may still hold these removed inodes. One may be what a creation is about
        to open, or a removal to keep, whose answer is late; so those that are under way go first."""
        if self._taking:
            self._nursery.start_soon(self._orphans_after, list(self._taking), inos)
        else:
            self._orphaned(inos)

    async def _orphans_after(self, changes: Sequence[trio.Event], inos: Sequence[int]) -> None:
        session = self._session.standing
        for over in changes:
            await over.wait()
        if session == self._session.standing:
            self._orphaned(inos)

    def _orphaned(self, inos: Sequence[int]) -> None:
        for ino in inos:
            if ino not in self._kept:
                self._nameless(ino, True)

    # --- opens --------------------------------------------------------------------------------------------------

    @contextmanager
    def taking(self) -> Iterator[None]:
        """While a file is made and entered, or something is removed that may be kept."""
        over = trio.Event()
        self._taking[over] = None
        try:
            yield
        finally:
            del self._taking[over]
            over.set()

    async def enter(self, ino: int) -> File:
        """Return the file with one handle more. STALE where this mount has let go of the inode."""
        if not self.may_enter(ino) and ino not in self._released:
            await self._wait_to_enter(ino, self._session.deadline())
        if ino in self._released:
            raise FsError(Code.STALE, f"inode {ino} was removed")
        return self.entered(ino)

    def may_enter(self, ino: int) -> bool:
        """Whether that would neither wait nor fail now."""
        removed = ino in self._removing or ino in self._released or ino in self._doubted
        return bool(self._session.standing) and not removed

    def entered(self, ino: int) -> File:
        """The same as ``enter`` where it may."""
        return self._files.take(ino, self._session.incarnation)

    async def _wait_to_enter(self, ino: int, deadline: float) -> None:
        await self._session.ready(deadline)  # what is opened while there is no session would belong to the last one
        while (event := self._removing.get(ino)) is not None or ino in self._doubted:
            if event is None:
                await self._resolve(ino, deadline)
            else:
                with trio.move_on_at(deadline) as scope:
                    await event.wait()
                if scope.cancelled_caught and self._session.journal:  # the removal waits for that while data move
                    deadline = await self._session.behind_journal(deadline)
                elif scope.cancelled_caught:
                    raise FsError(Code.TIMEOUT, f"inode {ino} is being removed, without an answer in time")
            await self._session.ready(deadline)  # it may have ended during either wait

    async def _resolve(self, ino: int, deadline: float) -> None:
        """STALE where a removal was made after all."""
        await self._session.shut_out(deadline)
        if not (await self._session.query(GetAttr(ino), AttrResult, deadline)).attr.nlink:
            raise FsError(Code.STALE, f"inode {ino} was removed")
        self._doubted.pop(ino, None)

    def leave(self, file: File) -> None:
        """One handle less."""
        file.handles -= 1
        if not file.handles:
            if file.removed and file.dead is None:
                self._release(file.ino)
            self._files.settle(file)

    def forgotten(self, ino: int) -> None:
        """The kernel does not know this inode any more, so it cannot ask for it; or it was not removed after all."""
        if ino in self._kept:
            self._kept.remove(ino)
            self._nameless(ino, True)
        self._released.pop(ino, None)
        self._last.pop(ino, None)

    def stays(self, ino: int) -> None:
        """What was done to an inode here has failed at the service, maybe its removal."""
        self.forgotten(ino)
        if (file := self._files.get(ino)) is not None:
            file.removed = file.needless = False  # else a renewal says so again

    def lost(self) -> None:
        """The session has ended: what it had removed and not brought is there again."""
        self._released.clear()
        self._last.clear()
        self._kept.clear()
        self._doubted.clear()
        self._queue.clear()

    # --- letting go ---------------------------------------------------------------------------------------------

    def _gone(self, ino: int, last: Optional[Last] = None) -> None:
        """Nobody here can open the inode from now on. What is dirty in it is still brought, for as long as somebody may
        have it open elsewhere."""
        keep_newest(self._released, ino, None, RELEASED_MAX)
        if last is not None:
            keep_newest(self._last, ino, last, RELEASED_MAX)
        self._unwritten.losses.forget(ino)
        file = self._files.get(ino)
        if file is not None and file.dirty:
            file.removed = True
            if file.needless:
                self._unwritten.drop(file)
                self._files.settle(file)

    def _release(self, ino: int, last: Optional[Last] = None) -> None:
        self._gone(ino, last)
        self._queue[ino] = None
        if not self._sending:
            self._sending = True
            self._nursery.start_soon(self._send)

    async def _send(self) -> None:
        """Release what waits; what fails is in the orphan list of a later renewal again."""
        try:
            while self._queue:
                await trio.sleep(RELEASE_DELAY_S)
                waiting, incarnation = tuple(self._queue), self._session.incarnation
                for at in range(0, len(waiting), RELEASE_BATCH):
                    inos = waiting[at : at + RELEASE_BATCH]
                    for ino in inos:
                        self._queue.pop(ino, None)
                    # The first waits for what the journal has of any of them: on a slow line that may take a minute
                    await self._session.submit(Release(inos), incarnation=incarnation, passes=at > 0)
        except FsError as error:
            log.info("release of removed inodes: %s", error)
            self._queue.clear()
        finally:
            self._sending = False

    def statistics(self) -> dict[str, Any]:
        return {"hints": len(self._hints), "removing": len(self._removing), "released": len(self._released)}
