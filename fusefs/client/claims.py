"""Asking others for their leases on what is about to be changed one after the other.

What several mounts have looked at none of them may change by itself: each change is an entry of the log, and waits for
the others to forget. Who removes a tree, changes all modes in it, links it or copies over it would pay that for each
file. So the second file that is changed in a directory has the leases on those that follow it asked for, in one
question that waits for no disk; in the next directory the first one does. Who opens a file for writing may only
read it, or keep it for long: for him that begins when he has written and closed some in a row. Who cuts or edits file
after file that is ours alone gets their extents so, without which each would cost a question or an entry too. Who
changes one name in directory after directory gets that name in the next ones (``namesakes``); who changes more, and
goes from each directory to the next, their files.

Where others are at work on the same files they take them back at once, and both sides have lost a round for nothing. As
read-ahead that thrashes, it is then left off in that directory, for longer each time.
"""

from __future__ import annotations

import math
import stat
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Awaitable, Iterable
from dataclasses import dataclass
from itertools import filterfalse
from typing import Any, Optional

import trio

from fusefs.client.namesakes import ALL_FILES, ALL_NAMES, ITSELF, SMALL, Above, Namesakes
from fusefs.client.newest import keep_newest
from fusefs.client.questions import ALONG_S
from fusefs.client.repeats import Repeats
from fusefs.client.session import Session
from fusefs.client.streak import Streak
from metadata.api import GetAttr, GetExtents
from node.wire.limits import BLOCK_BYTES_MAX, READ_QUERIES_MAX

SOON_S = 1.0
PAUSE_S_MIN, PAUSE_S_MAX = 0.125, 1.0  # after a denial; what others have only looked at is denied for a tenth
IN_VAIN_S_MAX = 8.0  # of the pause in one directory
USED = 8  # changes that a claim has to serve before it is taken back, or it was in vain
WINDOW_MIN, WINDOW_MAX = 16, 256  # files that are asked for at once
BEYOND_MAX = WINDOW_MAX // (SMALL + 1)  # next directories; with their files no more than a window
WATCHED_MAX = 256
EDITED = 4  # files in a row
RISING, RISING_MAX = 4, 256  # names in a row; more where they were far apart
NEAR = 7  # names between two of them
ENTERED = 3  # directories in a row

# A directory, a window of its files and the next ones, each with its extents, are one question
assert 2 * (1 + WINDOW_MAX + BEYOND_MAX * (SMALL + 1)) <= READ_QUERIES_MAX


@dataclass(slots=True)
class _Directory:
    """Where files were changed that others have leases on."""

    at_s: float
    window: int = WINDOW_MIN
    first: bytes = b""  # from this name
    until: bytes = b""  # up to this one they were asked for
    backwards: bool = False  # those before a name were, as for rsync(1), which removes the last one first
    entry: Optional[int] = None  # the newest of the journal then; until it is known whether that was of use
    pause_s: float = 0.0
    paused_s: float = -math.inf  # until when nothing is asked for here


class Claims:
    """``place`` tells in which directory a file was found, and by what name; ``above`` the same of a directory."""

    def __init__(self, session: Session, place: Above, above: Above) -> None:
        self._session = session
        self._place = place
        self._namesakes = Namesakes(session, above)
        self._directories: OrderedDict[int, _Directory] = OrderedDict()
        self._repeats = Repeats()
        self._claimed_s = -math.inf  # when was asked last, and with success
        self._data_s = -math.inf  # when the content of a file was to be changed last, and could not be here
        self._paused_s = -math.inf  # until when nothing is asked for, after a denial: others want the same
        self._pause_s = 0.0  # for how long that was
        self._ahead: set[int] = set()  # what was asked for last of the next directories, and not denied since
        self._edited = Streak()
        self._entered = Streak()
        self._rising = Streak()
        self._needed = RISING
        self._last = 0, b""  # directory and name of the file that has lacked only its extents
        self._claims = 0
        self._inodes = 0
        self._in_vain = 0

    async def file(self, ino: int, *, data: bool = False) -> bool:
        """As ``name``, for a file whose attributes are to be changed. ``data``: its content too, so the extents of
        small ones come along; else each would cost a question of its own."""
        if not self._wanting(ino, data) or not self._session.journal.open:
            return False
        if data:
            self._data_s = trio.current_time()
        place = self._place(ino)
        if place is None and await self._across(ino, ITSELF, [ino], False):  # it may be a directory
            return True
        if not self._shared(ino) and not (place and self._in_order(*place)):
            return place is not None and await self._across(*place, [ino], data)
        if place is not None and self._session.leases.name(*place, self._session.now_s()) == ino:
            return await self._from(*place, (), data)
        return self._claimed_s > trio.current_time() - SOON_S and await self._claim([ino], [ino], data)

    def _in_order(self, parent: int, name: bytes) -> bool:
        """Only the extents of this file are lacking. Return whether it is one of several with rising names, and few
        between them; for others those that follow would cost more than they save."""
        (before, last), self._last = self._last, (parent, name)
        if parent == before and name > last:
            self._rising.extend(trio.current_time())
        elif parent == before:
            self._rising.end()
        if self._rising.length(trio.current_time()) < self._needed:
            return False
        if parent == before and self._skipped(parent, last, name) > NEAR:
            self._rising.end()
            self._needed = min(2 * self._needed, RISING_MAX)  # to find that out may take sorting
            return False
        self._needed = RISING
        return True

    def _skipped(self, parent: int, last: bytes, name: bytes) -> int:
        """How many names there are between these two, behind those that were asked for."""
        record, directory = self._session.leases.facts.peek(parent), self._directories.get(parent)
        if record is None or not record.complete:
            return 0
        if directory is not None and last < directory.until < name:
            last = directory.until
        return bisect_left(record.ordered(), name) - bisect_right(record.ordered(), last)

    async def edit(self, ino: int) -> None:
        """As ``file``, for one that is opened for writing and keeps its content."""
        if self._edited.length(trio.current_time()) >= EDITED:
            await self.file(ino, data=True)

    def edited(self, *, written: bool) -> None:
        """Such a one is closed."""
        if written:
            self._edited.extend(trio.current_time())
        else:
            self._edited.end()

    async def directory(self, ino: int) -> bool:
        """As ``name``, for a directory that is to get one. Only for who goes from one to the next, as a build
        does: who keeps to a few, as those of a Maildir, may have to share them."""
        now_s = trio.current_time()
        if not self._shared(ino) or not self._session.journal.open:
            return False
        if self._repeats.meet(ino, b"", now_s):
            self._entered.end()
            return False
        goes_on = self._entered.extend(now_s) > ENTERED
        if await self._across(ino, ITSELF, [ino], False):
            return True
        return goes_on and self._paused_s <= now_s and await self._claim([ino], [ino], False)

    @property
    def sweeping(self) -> bool:
        """Whether names are being added to one directory after the other. That is work in bulk, for whose single files
        nobody waits."""
        return self._entered.length(trio.current_time()) > ENTERED

    def replaces(self, parent: int, name: bytes) -> bool:
        """Whether this name means something that others have leases on."""
        return self._shared(self._session.leases.name(parent, name, self._session.now_s()) or 0)

    async def name(self, parent: int, name: bytes) -> bool:
        """This name could not be changed here. Return whether that may be tried again: others have given up their
        leases on what it means, and on the directory."""
        return await self._from(parent, name, (parent,), False)

    def resume(self, inos: Iterable[int]) -> None:
        """This mount's time slice of these begins. Claims in it are granted, however they fared before; and if it made
        none, the leader would take slices to be of no use."""
        for directory in filter(None, map(self._directories.get, inos)):
            directory.entry, directory.paused_s, self._paused_s = None, -math.inf, -math.inf

    async def _from(self, parent: int, name: bytes, needed: tuple[int, ...], data: bool) -> bool:
        """Ask for a file and those that follow it. Without what else is ``needed`` that counts as denied."""
        leases, journal = self._session.leases, self._session.journal
        record = leases.facts.peek(parent)
        if record is None or not journal.open or not leases.held(self._session.now_s()):
            return False
        ino = record.names.get(name, 0)
        if not ino or not (self._wanting(ino, data) or self._shared(parent)):
            return False
        if self._repeats.meet(parent, name, trio.current_time()):
            return False
        window = self._window(parent, name)
        directory = self._directories[parent]
        if self._thrashes(directory, needed):
            return False
        if not (window and record.complete) and (directories := self._next(parent, name)):
            return await self._briefly(self._in_each(directories, parent, name, [ino, *needed], data))
        if not window:
            return False
        names = record.ordered() if record.complete else [name]
        at = bisect_left(names, name)
        if len(names) <= window:  # cp(1) and rm(1) may go through them in any order
            following = names
        elif directory.backwards:
            following = names[max(at + 1 - window, 0) : at + 1]
        else:
            following = names[at : at + window]
        directory.first, directory.until = following[0], following[-1]
        if needed:  # of a claim for files alone it says nothing that the directory is shared after it
            directory.entry = journal.newest
        inos = [*needed, *map(record.names.__getitem__, following)]
        beyond = self._beyond(parent, itself=bool(needed))
        claim = self._claim([ino, *needed], list(dict.fromkeys(inos + beyond)), data)
        if not beyond:
            return await claim
        granted = await self._briefly(claim)
        self._ahead = set(beyond)
        return granted

    def _beyond(self, parent: int, *, itself: bool) -> list[int]:
        """Files of this directory are asked for, and it ``itself`` or not. Return the same of the next ones, for who
        goes through all, where they are small."""
        inos: list[int] = []
        for ino in self._namesakes.wholes(parent, ALL_NAMES if itself else ALL_FILES, BEYOND_MAX):
            inos += filter(None, [ino if itself else 0, *self._session.leases.facts.take(ino).names.values()])
        return inos

    async def _across(self, parent: int, name: bytes, needed: list[int], data: bool) -> bool:
        """As ``_in_each``, where the next directories can be guessed."""
        directories = self._next(parent, name)
        return bool(directories) and await self._briefly(self._in_each(directories, parent, name, needed, data))

    def _next(self, parent: int, name: bytes) -> list[int]:
        return self._namesakes.directories(parent, name) if self._paused_s <= trio.current_time() else []

    async def _in_each(self, directories: list[int], parent: int, name: bytes, needed: list[int], data: bool) -> bool:
        """Ask for what is ``needed``, and for the same in other directories: for what the name means there, and for
        themselves where this one is needed. Their other files are left to whoever has them."""
        session = self._session
        if not self._for_extents(needed[0], data) and (unknown := self._namesakes.unknown(directories, name)):
            under = session.standing
            await session.apply_for(*unknown)  # first: what is taken from an owner is given only to who asks again
            session.believe(under)
        inos, now_s = list(needed), session.now_s()
        for directory in directories:
            if ino := directory if name == ITSELF else session.leases.name(directory, name, now_s):
                inos += (ino, directory) if parent in needed else (ino,)
        return await self._ask(needed, list(dict.fromkeys(inos)), data)

    async def _briefly(self, guess: Awaitable[bool]) -> bool:
        """Wait no longer than ``ALONG_S``: a mount that stands still may have what is never going to be changed."""
        under = self._session.standing
        with trio.move_on_after(ALONG_S):
            return await guess
        self._namesakes.pause()
        self._session.believe(under)
        return False

    async def _claim(self, needed: list[int], inos: list[int], data: bool) -> bool:
        """As ``_ask``; after that the first change in another directory is reason enough."""
        if granted := await self._ask(needed, inos, data):
            self._claimed_s = trio.current_time()
        return granted

    async def _ask(self, needed: list[int], inos: list[int], data: bool) -> bool:
        """Ask for the leases on ``inos``; return whether those that are ``needed`` are ours alone now.

        Raises IO where locks have ended meanwhile, as ``Session.believe``."""
        if self._for_extents(needed[0], data):
            inos = list(filterfalse(self._shared, inos))
        if not (inos := [ino for ino in inos if self._wanting(ino, data)]):
            return True
        self._claims += 1
        self._inodes += len(inos)
        under = self._session.standing
        edits = data or self._data_s > trio.current_time() - SOON_S  # also files that come for the sake of their names
        layouts = [GetExtents(ino, 0, BLOCK_BYTES_MAX) for ino in inos if edits and self._lacks_layout(ino)]
        await self._session.apply_for(*map(GetAttr, inos), *layouts, own=True)
        self._session.believe(under)
        if denied := set(filter(self._shared, needed)):
            if not denied <= self._ahead:  # a mere look at what we took ahead has it denied: that is no quarrel
                self._denied()
            self._ahead -= denied
            return False
        return True

    def _thrashes(self, directory: _Directory, needed: tuple[int, ...]) -> bool:
        """A name could not be changed here. Judge the last claim by that; return whether there is a pause."""
        now_s, entry, directory.entry = trio.current_time(), directory.entry, None
        if entry is not None:
            if self._session.journal.newest < entry + USED and any(map(self._shared, needed)):
                directory.pause_s = min(max(2 * directory.pause_s, PAUSE_S_MIN), IN_VAIN_S_MAX)
                directory.paused_s = now_s + directory.pause_s
                self._in_vain += 1
            else:
                directory.pause_s = 0.0
        return now_s < directory.paused_s

    def _denied(self) -> None:
        """Pause; for longer each time, where that happens again and again."""
        now_s = trio.current_time()
        self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX) if now_s < self._paused_s + SOON_S else PAUSE_S_MIN
        self._paused_s = now_s + self._pause_s

    def _shared(self, ino: int) -> bool:
        """Whether something is known of an inode that is not ours alone, or was not when its attributes were told."""
        record = self._session.leases.facts.peek(ino)
        return record is not None and (record.attr is None or not record.exclusive)

    def _for_extents(self, ino: int, data: bool) -> bool:
        """Whether nothing else is lacking of this one. For those alone nothing is taken from others."""
        return data and not self._shared(ino)

    def _wanting(self, ino: int, data: bool) -> bool:
        """Whether a claim would bring anything."""
        return self._shared(ino) or (data and self._lacks_layout(ino))

    def _lacks_layout(self, ino: int) -> bool:
        """Whether this is a file of one chunk whose extents are not known."""
        record = self._session.leases.facts.peek(ino)
        attr = None if record is None or record.layout is not None else record.attr
        return attr is not None and stat.S_ISREG(attr.mode) and attr.size <= BLOCK_BYTES_MAX

    def _window(self, parent: int, name: bytes) -> int:
        """How many to ask for; 0: it is the first one for a while, and may be the only one."""
        now_s = trio.current_time()
        soon_s = now_s - SOON_S
        directory = self._directories.get(parent)
        again = directory is not None and directory.at_s > soon_s
        if directory is None or not again:
            directory = _Directory(now_s)
        elif directory.until:
            goes_on = name < directory.first if directory.backwards else name > directory.until
            directory.window = min(2 * directory.window, WINDOW_MAX) if goes_on else WINDOW_MIN
            directory.backwards = name < directory.first
        directory.at_s = now_s
        keep_newest(self._directories, parent, directory, WATCHED_MAX)
        return directory.window if (again or self._claimed_s > soon_s) and self._paused_s <= now_s else 0

    def statistics(self) -> dict[str, Any]:
        return {"claims": self._claims, "inodes": self._inodes, "in_vain": self._in_vain}
