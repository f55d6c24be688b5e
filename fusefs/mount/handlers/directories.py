"""Handlers of open directories."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import repeat, takewhile
from typing import TYPE_CHECKING

import pyfuse3

from fusefs.mount.attributes import bare_entry, entry_of
from fusefs.mount.errors import handler
from fusefs.mount.handlers.base import Handlers
from metadata.api import Attr
from node.wire.errors import Code, FsError

if TYPE_CHECKING:
    from fusefs.client.directories import DirHandle
    from fusefs.mount.caching import Page

# Directory offsets that the kernel sees: 0 the start, 1 after ".", 2 after "..", then the volume's own plus 2.
DOT, DOTDOT = 1, 2
# What follows an entry of which it is known that nothing does; the extension answers that by itself (_listing.c). Not a
# higher bit: programs of 32 bits take positions of 31.
END = 1 << 30


class DirectoryHandlers(Handlers):
    """A listing is a look-up of each entry, too, where that is of use."""

    @handler
    async def opendir(self, inode: int, ctx: pyfuse3.RequestContext) -> int:
        self._heard(ctx)
        self._directories.check_room()
        handle = self.volume.opendir(inode)
        handle.thread = ctx.pid
        number = self._directories.add(handle)
        if handle.whole and self.keep_listing is not None and self.cache is not None and self.cache.lists(inode):
            handle.kept = True
            self.keep_listing(self.cache.keeps_listing(inode) and handle.unchanged)  # which counts for this very reply
        return number

    def may_opendir(self, ino: int, thread: int) -> DirHandle | None:
        """A directory is opened. Where the kernel may go on with the listing that it has, return a handle of which
        nobody need know for now (``_lazy.h``). None: ``opendir`` has to answer."""
        cache = self.cache
        if cache is None or not cache.has_listing(ino) or self._directories.full:
            return None
        cache.names.proven(thread)
        handle = self.volume.opendir(ino)
        handle.thread = thread
        return handle if handle.unchanged else None

    def take_directories(self, still_open: Sequence[tuple[int, int, int, int, int, DirHandle]], closed: int) -> None:
        """Register directories that were opened by ``may_opendir``; ``closed`` counts those that are closed already."""
        assert self.cache is not None
        for fh, ino, *_, handle in still_open:
            handle.kept = True
            self.cache.opened_listing(ino)
            self._directories.put(fh, handle)
        self.profile.operations["opendir"].add_quick(len(still_open) + closed)
        self.profile.operations["releasedir"].add_quick(closed)

    @handler
    async def readdir(self, fh: int, start_id: int, token: pyfuse3.ReaddirToken) -> None:
        self.askers.serves(self.thread())
        directory = self._directories[fh]
        if start_id & END:
            if directory.kept and self.cache is not None and self.cache.listing_overtaken(directory.ino):
                await self.cache.drop_listing(directory.ino)
            return
        for position, name in ((DOT, b"."), (DOTDOT, b"..")):
            if start_id < position and not pyfuse3.readdir_reply(token, name, bare_entry(directory.ino), position):
                return
        self.kernel.accessed(directory.ino)
        with self.busy.during(directory.ino):
            await self._list(directory, max(start_id - DOTDOT, 0), token)

    async def _list(self, directory: DirHandle, start: int, token: pyfuse3.ReaddirToken) -> None:
        """Reply with what is left of one page. From its first entry on nothing is awaited until the kernel has it: what
        it may believe of these entries could be recalled meanwhile."""
        room, thread = self.listing_room(), self.thread()  # before anything is awaited
        page = (await self.volume.readdir(directory, start, plus=not self.name_only))[:room]
        if self.mappable.has_pages:
            await self._drop_stale([attr for _, attr, _ in page if attr.version and self.mappable.shows(attr.ino)])
        left = END - 1 - DOTDOT - start  # positions
        if page and left <= 0:
            raise FsError(Code.FILE_TOO_BIG, f"entry {start + 1} of directory {directory.ino}")
        if directory.kept and self.cache is not None:
            directory.unleased |= not self.cache.recalls_listing(directory.ino)
            if directory.unleased and not page:  # by this reply the kernel takes its listing for whole
                await self.cache.drop_listing(directory.ino)
                directory.unleased = not start  # the dots may be in this very reply
        if page:
            self._reply(directory, page[:left], token)
            if self.cache is not None:
                self.cache.names.page_sent(directory.ino, thread)

    def _reply(self, directory: DirHandle, page: Page, token: pyfuse3.ReaddirToken) -> None:
        """With as many entries as there is room for."""
        parent, bare, cache = directory.ino, bool(self.name_only), self.cache
        prompt = self._prompt(parent, page)
        plain, attr_s, name_s = ({}, 0.0, 0.0) if cache is None else cache.plain_entries(parent, prompt)
        others = (entry for entry in prompt if entry[0] not in plain)
        times_s = repeat(None) if cache is None else cache.entries_s(parent, others, bare=bare)
        last = page[-1][2] if directory.ends(page[-1][2]) and not directory.unleased else 0
        told: dict[bytes, Attr] = {}
        for name, attr, following in page:
            position = (following + DOTDOT) | (END if following == last else 0)
            if name in plain:
                fits = pyfuse3.readdir_reply(token, name, entry_of(attr, attr_s, name_s), position)
                if fits:
                    told[name] = attr
                    self.whereabouts.told(parent, name, attr)
            elif (time_s := next(times_s, None)) is None and bare:
                fits = pyfuse3.readdir_reply(token, name, bare_entry(attr.ino, attr.mode, self.name_only), position)
            else:
                fits = self._look_up(token, parent, name, attr, position, *(time_s or (0.0, 0.0)))
            if not fits:
                break
        if told and cache is not None:
            cache.told_plainly(parent, told, attr_s, name_s)

    def _prompt(self, parent: int, page: Page) -> Page:
        """The entries that may be believed. At a name that is being looked up the kernel waits for that answer, which
        may wait for a recall; it would take the rest after that, as if it were new."""
        sought = self.sought
        return list(takewhile(lambda entry: (parent, entry[0]) not in sought, page)) if sought else page

    def _look_up(
        self, token: pyfuse3.ReaddirToken, parent: int, name: bytes, attr: Attr, position: int, attr_s: float,
        name_s: float,
    ) -> bool:
        """Add an entry with its attributes; return whether there was room."""
        if not pyfuse3.readdir_reply(token, name, entry_of(attr, attr_s, name_s), position):
            return False
        self.whereabouts.told(parent, name, attr)
        counted = self.kernel.counts_down(attr)
        if self.kernel.looked_up(attr):
            self._drop_soon(attr)
        if counted or self._resizes(attr):
            self.void((attr.ino,))
        self._shortens(attr, 0)
        if self.cache is not None:
            self.cache.listed(attr, min(attr_s, name_s))
        return True

    async def _drop_stale(self, attrs: list[Attr]) -> None:
        """These files are being read, and are about to be listed."""
        if self.cache is None:
            for attr in attrs:
                self.doubt(attr.ino)
        stale = {attr.ino for attr in attrs if self.kernel.behind(attr)}
        for ino in stale:
            await self._drop_pages(ino)
        if stale:  # they may have been cut meanwhile
            self.void([attr.ino for attr in attrs if self.kernel.sizes(attr.ino).size < attr.size])

    @handler
    async def releasedir(self, fh: int) -> None:
        handle = self._directories.remove(fh)
        if handle.kept and self.cache is not None:
            self.cache.closed_listing(handle.ino)
        self.volume.releasedir(handle)

    @handler
    async def fsyncdir(self, fh: int, datasync: bool) -> None:
        handle = self._directories[fh]
        with self._syncing(handle, self.thread()):
            await self.volume.fsyncdir(handle)
