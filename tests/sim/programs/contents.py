"""Programs that care what is in their files."""

from __future__ import annotations

import os
import random
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Optional

import trio

from fusefs.client.handles import Handle
from fusefs.client.locking import END
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE
from node.wire.errors import Code, FsError
from node.wire.limits import BLOCK_BYTES_MAX, KIB, MIB
from tests.sim.checkers import require
from tests.sim.mounts_kernel import Wire
from tests.sim.programs import durable
from tests.sim.programs.contents_model import Contents, Log, cut, laid
from tests.sim.programs.site import ALL_BYTES, Machine, Model, Site

STREAMED_STATES_MAX = 20  # each state of a long file takes its memory and time
PAGE_BYTES = 4 * KIB
LENGTHS = (1, 10, 100, 100, 4 * KIB, 4 * KIB, 40 * KIB, 100 * KIB)


@dataclass(eq=False)
class Book:
    """A file. Those who change it take turns: by a lock of the file (``flock`` or not), else outside of fusefs."""

    ino: int
    name: bytes
    contents: Contents
    flock: Optional[bool]
    places: tuple[int, ...]  # near these it is changed
    turn: trio.Lock = field(default_factory=trio.Lock)
    holders: list[tuple[Desk, Handle, bool]] = field(default_factory=list)  # of locks; exclusive or not
    names: list[bytes] = field(default_factory=list)  # more of them
    gone: bool = False  # removed
    erased: bool = False  # was given a size or a hole, which overtakes what a full disk refuses
    lingers: bool = False  # the last change is of a kind that may be made long after it has failed


class Desk(Machine):
    """A mount and its programs."""

    def __init__(self, shelf: Shelf, wire: Wire) -> None:
        super().__init__(shelf, wire)
        self.shelf = shelf
        self._appending: defaultdict[int, trio.Lock] = defaultdict(trio.Lock)  # the kernel's, of inodes
        self._sizes: dict[int, int] = {}  # as the kernel believes them, however old that is
        self._found: set[Book] = set()
        self._owners = 0

    def acts(self) -> Sequence[Callable[[], Awaitable[None]]]:
        acts = self.edit, self.browse, self.log, self.follow, self.renew
        return [act for act, share in zip(acts, self.shelf.shares) for _ in range(share)]

    # --- books --------------------------------------------------------------------------------------------------

    async def new_book(self) -> Book:
        await self.wire.running()
        name = self.shelf.new_name()
        handle, attr = await self.volume.create(self.shelf.home, name, 0o644, os.O_RDWR | os.O_EXCL, 0, 0)
        places = self.rng.choice(((0,), (0, 30 * KIB), (0, BLOCK_BYTES_MAX - 2 * KIB)))
        book = Book(attr.ino, name, Contents(b"", self.number), None, places)
        self.shelf.all_books.append(book)
        try:
            if self.rng.random() < 0.5:
                await self._write(book, handle)
            await self.volume.flush(handle)
        finally:
            await self.volume.release(handle)  # noqa: ASYNC102  nobody cancels a program here
        book.contents.closed()
        book.flock = self.rng.choice(self.shelf.locks)
        return book

    async def renew(self) -> None:
        """Put another file in the place of one, which others may have open."""
        books = self.shelf.books
        at, new = self.rng.randrange(len(books)), await self.new_book()
        old, books[at] = books[at], new
        if self.rng.random() < 0.5:
            old.gone = True
            await self.wire.running()
            await self.volume.unlink(self.shelf.home, old.name)

    def _book(self) -> Book:
        """Mostly the one that is this mount's, where the schedule is so."""
        books = self.shelf.books
        return books[self.number % len(books)] if self.rng.random() < self.shelf.homely else self.rng.choice(books)

    async def _find(self, book: Book) -> Book:
        """Nobody opens a file that he has never looked up. Raises NOT_FOUND."""
        if book not in self._found or self.rng.random() < 0.3:
            await self.wire.running()
            await self.volume.lookup(self.shelf.home, book.name)
            self._found.add(book)
        return book

    @asynccontextmanager
    async def _turn(self, book: Book, *, exclusive: bool) -> AsyncIterator[Handle]:
        """Open a file, and keep others from changing it."""
        self._owners += 1
        owner, volume, flock = self._owners, self.volume, book.flock
        async with self.opened(book.ino, os.O_RDWR, owner) as handle:
            if flock is None:
                async with book.turn:
                    yield handle
                return
            how: dict[str, Any] = {"flock": flock, "low": 0, "high": END}
            if not volume.locking.at_once(handle, owner, exclusive=exclusive, pid=1, **how):
                await volume.locking.lock(handle, owner, exclusive=exclusive, pid=1, wait=trio.CancelScope(), **how)
            mine = self, handle, exclusive
            for other, theirs, alone in book.holders:
                clash = (alone or exclusive) and other.holds(theirs) and self.holds(handle)
                require(not clash, "one lock at a time", self.at(f"inode {book.ino}"), "and mount", other.number)
            book.holders.append(mine)
            if self.holds(handle):
                book.contents.closed()  # by the unlock of whoever had it before
            self.shelf.counts["locked"] += 1
            try:
                yield handle
            finally:
                book.holders.remove(mine)
            await self.wire.running()
            if self.rng.random() < 0.7 and not volume.locking.at_once(handle, owner, exclusive=None, pid=1, **how):
                await volume.locking.unlock(handle, owner, **how)

    def holds(self, handle: Handle) -> bool:
        """Whether a lock that was got through a handle counts still."""
        return self.sound and handle.file.dead is None

    async def edit(self) -> None:
        book = await self._find(self._book())
        contents = book.contents
        acts = [self._write] * 6 + [self._append, self._cut, self._punch, self._copy, self._scatter, self._touch]
        acts += [self._stream] * self.shelf.streams + [self._store] * self.shelf.maps
        acts += [self._read, self._read, self._stat, self._seek, self._sync]
        async with self._turn(book, exclusive=True) as handle:
            if contents.spoiled and book.flock is None:
                await self.site.outwait(book.ino)
            if contents.unsure or contents.spoiled or self.rng.random() < 0.2:
                await self.read_all(book, handle, decides=book.flock is not None or not book.lingers)
            for _ in range(self.rng.choice((1, 3, 10))):
                await self.breathe()
                await self.rng.choice(acts)(book, handle)

    async def browse(self) -> None:
        book = await self._find(self._book())
        shares = book.flock is not None and self.rng.random() < 0.3
        async with self._turn(book, exclusive=False) if shares else self.opened(book.ino, os.O_RDONLY) as handle:
            for _ in range(self.rng.choice((1, 3))):
                await self.breathe()
                await self.rng.choice((self._read, self._read, self._stat, self._seek))(book, handle)

    async def read_all(self, book: Book, handle: Handle, *, decides: bool = False) -> None:
        """By whose turn it is. ``decides``: what has failed before will not be made any more."""
        await self.wire.running()
        sound, losses, count = self.since(), self.site.losses, len(book.contents.states)
        data = bytes(await self.volume.read(handle, 0, ALL_BYTES))
        settled = losses == self.site.losses and count == len(book.contents.states)
        where = self.at(f"inode {book.ino}, all")
        if sound() and settled and not book.contents.spoiled:
            book.contents.found(self.number, data, where)
        elif sound() and settled and decides and not book.gone:  # what a full disk refused of that goes unsaid
            book.contents.decided(data, where)
            self.shelf.counts["decided"] += 1

    # --- looks --------------------------------------------------------------------------------------------------

    def _place(self, book: Book) -> int:
        return self.rng.choice(book.places) + self.rng.randrange(self.rng.choice((1, 200, 8 * KIB)))

    async def _read(self, book: Book, handle: Handle) -> None:
        offset, length = self.rng.choice(((0, ALL_BYTES), (self._place(book), self.rng.choice(LENGTHS))))
        floor, sound = book.contents.floor, self.since()
        data = bytes(await self.volume.read(handle, offset, length))
        if sound():
            book.contents.saw(self.number, floor, offset, length, data, self.at(f"inode {book.ino}, read"))

    async def _stat(self, book: Book, handle: Handle) -> None:
        floor, sound = book.contents.floor, self.since()
        size = self._sizes[book.ino] = (await self.volume.getattr(book.ino)).size
        if sound() and handle.file.dead is None:
            book.contents.saw_size(self.number, floor, size, self.at(f"inode {book.ino}, stat"))

    async def _seek(self, book: Book, handle: Handle) -> None:
        floor, sound, offset = book.contents.floor, self.since(), self._place(book)
        try:
            end = await self.volume.seek(handle, offset, data=True)
        except FsError as error:
            if error.code is not Code.BEYOND_END:
                raise
            end = ALL_BYTES
        if sound():
            book.contents.saw_hole(floor, offset, end, self.at(f"inode {book.ino}, seek"))

    async def _sync(self, book: Book, handle: Handle) -> None:
        contents, sound = book.contents, self.since()
        number, sure = contents.floor, not contents.unsure
        await (self.volume.fsync(handle) if self.rng.random() < 0.8 else self.volume.syncfs())
        if sure and sound():
            contents.synced(self.number, number)

    # --- changes ------------------------------------------------------------------------------------------------

    async def _change(
        self, book: Book, handle: Handle, story: str, foretell: Callable[[bytes], bytes],
        change: Callable[[], Awaitable[object]],
    ) -> None:  # fmt: skip
        await self.wire.running()
        if handle.file.dead is not None or (book.flock is not None and not self.sound):
            await change()  # by who believes in a lock, or an open file, that has ended: nobody must ever see it
        elif not book.contents.loose or len(book.contents.states) <= 3 * STREAMED_STATES_MAX:
            book.lingers = book.lingers if book.contents.spoiled else story.startswith(("append", "store"))
            meddled = self.rng.random() < self.shelf.meddles
            if meddled:
                book.contents.loose = True  # what is overwritten while it waits for that arrives with it
                self.site.nursery.start_soon(self._meddle, book)
            await self.change(book.contents, story, foretell, change)
            if meddled:
                await self.rng.choice((self._read, self._stat))(book, handle)

    async def _write(self, book: Book, handle: Handle, length: int = 0) -> None:
        await self._put(book, handle, self._place(book), self.rng.randbytes(length or self.rng.choice(LENGTHS)))

    async def _put(self, book: Book, handle: Handle, offset: int, data: bytes) -> None:
        await self._change(
            book, handle, f"write {len(data)} at {offset}", lambda state: laid(state, offset, data),
            lambda: self._hand(handle, offset, data, handle.flags),
        )  # fmt: skip

    async def _hand(self, handle: Handle, offset: int, data: bytes, flags: int) -> None:
        """Write; at times, where that is allowed, as two pieces that the extension has answered, the later first."""
        half = len(data) // 2 if self.rng.random() < 0.2 and handle.file.private else 0
        if half and not flags & os.O_APPEND and self.volume.follows(handle, flags):
            self.volume.take(handle, [(offset + half, data[half:]), (offset, data[:half])])
        else:
            await self.volume.write(handle, offset, data, flags=flags | (os.O_DSYNC * (self.rng.random() < 0.03)))

    async def _stream(self, book: Book, handle: Handle) -> None:
        """So much in a row that it goes out while more is written."""
        if len(book.contents.states) > STREAMED_STATES_MAX:
            return
        book.contents.loose = True
        offset, append = self._place(book), self.rng.random() < 0.3 and len(book.contents.states[-1]) < 2 * MIB
        for _ in range(self.rng.choice((6, 11))):
            await self.breathe()
            data = self.rng.randbytes(KIB) * self.rng.choice((1024, 900))
            await (self._append(book, handle, data) if append else self._put(book, handle, offset, data))
            offset += len(data)

    async def _store(self, book: Book, handle: Handle) -> None:
        """Change a mapped page, and a while later wait until that is durable."""
        offset = self._place(book) // PAGE_BYTES * PAGE_BYTES
        page = self.rng.randbytes(len(book.contents.states[-1][offset : offset + PAGE_BYTES]))

        async def store() -> None:
            self.kernel.changes(handle, offset, page)
            await trio.sleep(self.rng.choice((0.0, 0.1, 2.0)) * self.rng.random())
            await self.kernel.write_back(book.ino)
            if handle in self.kernel.refused:
                raise self.kernel.refused.pop(handle)
            await self.wire.running()
            await self.volume.fsync(handle)

        book.contents.early = True
        try:
            if page:
                await self._change(book, handle, f"store at {offset}", lambda state: laid(state, offset, page), store)
        finally:
            book.contents.early = False

    async def _scatter(self, book: Book, handle: Handle) -> None:
        """So many pieces that chunks get crowded."""
        for _ in range(self.rng.choice((5, 5, 80)) if len(book.contents.states[-1]) < 200 * KIB else 5):
            await self._write(book, handle, 3)

    async def _append(self, book: Book, handle: Handle, data: bytes = b"") -> None:
        data, believed = data or self.rng.randbytes(self.rng.choice(LENGTHS)), self._sizes.get(book.ino, 0)
        await self._change(
            book, handle, f"append {len(data)}", lambda state: state + data,
            lambda: self._hand(handle, believed, data, os.O_WRONLY | os.O_APPEND),
        )  # fmt: skip

    async def _cut(self, book: Book, handle: Handle) -> None:
        size = self.rng.choice((0, self._place(book), self._place(book)))
        book.erased = True
        await self._change(
            book, handle, f"cut at {size}", lambda state: cut(state, size),
            lambda: self.volume.setattr(book.ino, size=size, handle=handle),
        )  # fmt: skip

    async def _punch(self, book: Book, handle: Handle) -> None:
        offset, length = self._place(book), self.rng.choice(LENGTHS)
        book.erased = True
        mode = self.rng.choice((PUNCH_HOLE | KEEP_SIZE, PUNCH_HOLE | KEEP_SIZE, ZERO_RANGE | KEEP_SIZE, 0))

        def foretell(state: bytes) -> bytes:
            if not mode:
                return laid(state, offset + length, b"")
            return cut(laid(state, offset, bytes(length)), len(state))

        await self._change(
            book, handle, f"fallocate {mode}: {length} at {offset}", foretell,
            lambda: self.volume.allocate(handle, mode, offset, length),
        )  # fmt: skip

    async def _copy(self, book: Book, handle: Handle) -> None:
        """From a file that nobody changes meanwhile."""
        source = await self._find(self.rng.choice(self.shelf.books))
        theirs = source.contents
        if source.flock is not None or source.turn.locked() or source.turn.statistics().tasks_waiting:
            return
        offset, to = self.rng.choice(((0, 0), (self._place(source), self._place(book))))
        length = self.rng.choice((ALL_BYTES, *LENGTHS)) if to < KIB else self.rng.choice(LENGTHS)
        source.turn.acquire_nowait()
        try:
            async with self.opened(source.ino, os.O_RDONLY) as other:
                data = theirs.states[-1][offset : offset + length]
                copy = partial(self.copy, other, offset, handle, to, length, data)
                if data and not (theirs.unsure or theirs.spoiled):
                    self.shelf.copies.append((theirs, book.contents))
                    story = f"copy {len(data)} from inode {source.ino} at {offset} to {to}"
                    try:
                        await self._change(book, handle, story, lambda state: laid(state, to, data), copy)
                    finally:
                        self.shelf.copies.remove((theirs, book.contents))
        finally:
            source.turn.release()

    async def _meddle(self, book: Book) -> None:
        """Another program of this mount does something to a file whose turn it is not."""
        await trio.sleep(self.rng.choice((0.0, 0.002, 0.02, 0.2)) * self.rng.random())
        await self.wire.running()
        with suppress(FsError):  # the others tell of errors without a reason
            if self.rng.random() < 0.3:
                async with self.opened(book.ino, self.rng.choice((os.O_RDONLY, os.O_RDWR))) as handle:
                    await self.rng.choice((self._read, self._stat, self._seek, self._sync))(book, handle)
            elif self.rng.random() < 0.2:
                await self.volume.setxattr(book.ino, b"user.a", self.rng.randbytes(4))
            elif self.rng.random() < 0.5 and book.names:
                await self.volume.unlink(self.shelf.home, book.names.pop())
            elif self.rng.random() < 0.4:
                await self.volume.link(book.ino, self.shelf.home, name := self.shelf.new_name())
                book.names.append(name)
            elif self.rng.random() < 0.2:
                await self.volume.setattr(book.ino, mtime_ns=self.rng.randrange(1 << 40))
            else:
                await self._touch(book)

    async def _touch(self, book: Book, handle: Optional[Handle] = None) -> None:
        """Something that changes no byte, but has its place among them."""
        home, name = self.shelf.home, self.shelf.new_name()
        if self.rng.random() < 0.5:
            await self.volume.setattr(book.ino, mode=self.rng.randrange(0o1000))
        elif self.rng.random() < 0.5:
            await self.volume.link(book.ino, home, name)
            await self.breathe()
            await self.volume.unlink(home, name)
        else:
            await self.volume.rename(home, book.name, home, name)
            book.name = name

    # --- logs ---------------------------------------------------------------------------------------------------

    async def log(self) -> None:
        ino, log = self.rng.choice(self.shelf.logs)
        async with self.opened(ino, os.O_WRONLY | os.O_APPEND) as handle:
            mine = []
            for _ in range(self.rng.choice((1, 3, 10, 30))):
                await self.breathe()
                async with self._appending[ino]:
                    await self.wire.running()
                    record = log.begin(self.number, self.rng.choice(LENGTHS[:-1]), self.at(f"inode {ino}"))
                    record.doubtful = not self.sound
                    await self.volume.write(handle, self._sizes.get(ino, 0), record.data)
                    record.returned = log.now() if self.WRITES_THROUGH else None
                    self._sizes[ino] = self._sizes.get(ino, 0) + len(record.data)
                mine.append(record)
                self.shelf.counts["appended"] += 1
            if self.rng.random() < 0.3:
                await self.wire.running()
                await self.volume.fsync(handle)
                for record in mine:
                    record.safe = True
        for record in mine:
            record.returned = record.returned or log.now()

    async def follow(self) -> None:
        await self.read_log(*self.rng.choice(self.shelf.logs))

    async def read_log(self, ino: int, log: Log) -> Optional[list[int]]:
        """The numbers of its records; None: this mount was not sound."""
        async with self.opened(ino, os.O_RDONLY) as handle:
            await self.breathe()
            began, sound = log.now(), self.since()
            data = bytes(await self.volume.read(handle, 0, ALL_BYTES))
            self._sizes[ino] = len(data)
            return list(log.saw(self.number, began, data, self.at(f"inode {ino}, log"))) if sound() else None


class Shelf(Site):
    """All files."""

    machines: Sequence[Desk]
    locks: tuple[Optional[bool], ...] = (None, None, True, False)  # ``Book.flock`` is one of these

    def __init__(self, rng: random.Random, nursery: trio.Nursery, harsh: bool) -> None:
        super().__init__(rng, nursery, harsh)
        self.machines = [self.desk(wire) for wire in self.wires]
        self.books: list[Book] = []  # that programs work with
        self.all_books: list[Book] = []
        self.logs: list[tuple[int, Log]] = []
        self.copies: list[tuple[Contents, Contents]] = []  # under way: from, to
        self.shares = [rng.choice(choices) for choices in ((0, 6, 6, 6), (1, 4), (0, 0, 4), (0, 1), (0, 1))]  # of acts
        self.homely = rng.choice((0.0, 0.8))  # how often a program takes the file of its own mount
        self.streams = rng.random() < 0.1  # whether some files get long
        self.maps = rng.choice((0, 0, 3))  # how often programs map them
        self.meddles = rng.choice((0.0, 0.0, 0.5))  # how often something else is done to a file while it is changed
        self._names = 0

    def desk(self, wire: Wire) -> Desk:
        return Desk(self, wire)

    def new_name(self) -> bytes:
        self._names += 1
        return b"%d" % self._names

    async def prepare(self) -> None:
        await super().prepare()
        first = self.machines[0]
        for _ in range(self.rng.choice((1, 2))):
            self.logs.append(((await first.volume.mknod(self.home, self.new_name(), 0o100644, 0, 0, 0)).ino, Log()))
        self.books = [await first.new_book() for _ in range(self.rng.choice((1, 2, 3)))]
        await first.volume.syncfs()

    def models(self) -> Iterable[Model]:
        return [*[book.contents for book in self.all_books], *[log for _, log in self.logs]]

    def changed(self, inos: Sequence[int], where: str) -> None:
        for book in self.all_books:
            if book.ino in inos and (data := durable.contents(self.world, book.ino)) is not None:
                book.contents.arrived(data, self.refusals, f"{where}, inode {book.ino}")

    def fenced(self, machine: Machine) -> None:
        super().fenced(machine)
        for book in self.all_books:
            book.contents.loose |= book.contents.unsure and book.erased and self.full_servers
        for source, target in self.copies:
            if source.unsure:
                target.unknown = target.spoiled = True

    def given_up(self, machine: Machine, ino: int) -> None:
        gone = any(book.gone and book.ino == ino for book in self.all_books)
        require(gone or self.counts["full"] > 0, "nothing is given up", machine.at(f"inode {ino}"))
        for book in self.all_books:
            if book.ino == ino:
                copies = [target for source, target in self.copies if source is book.contents]
                for contents in (book.contents, *copies):
                    contents.unknown = contents.spoiled = True
        for number, log in self.logs:
            if number == ino:
                log.fenced(machine.number)

    async def settle(self) -> None:
        await super().settle()
        for ino, log in self.logs:
            ends = [await machine.read_log(ino, log) for machine in self.machines]
            require(ends[0] is not None and all(end == ends[0] for end in ends), "all see the same", ends)
            log.check(ends[0] or ())
        for book in self.all_books:
            for machine in () if book.gone else self.machines:
                try:
                    async with machine.opened(book.ino, os.O_RDONLY) as handle:
                        await machine.read_all(book, handle)
                except FsError as error:
                    if error.code is not Code.STALE or not self.counts["fenced"]:
                        raise


class LockedShelf(Shelf):
    """One file that all lock, and that is often a new one: then its maker decides about locks when others come."""

    locks = (True, False)

    async def prepare(self) -> None:
        await super().prepare()
        del self.books[1:]
        self.shares = [2, 0, 0, 0, 1]
