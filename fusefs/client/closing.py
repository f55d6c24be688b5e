"""Closing files without waiting: what is dirty goes into the journal, where nobody else can see the file before.

Also the other way round: who needs the bytes of a file at the service, and so all that the journal has of it before.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Optional

import trio

from fusefs.client.commit import in_journal
from fusefs.client.files import File, Files
from fusefs.client.local import Local, Run
from fusefs.client.served import Credit
from fusefs.client.session import Session
from fusefs.client.turns import Turns
from fusefs.client.unwritten import Unwritten
from metadata.api import TIME_NOW, AttrResult, GetAttr, SetAttr
from node.wire.errors import Code, FsError
from node.wire.limits import GROUP_BYTES_MAX, JOURNAL_STILL_S, LOG_DATA_ENTRY_BYTES

CARRIED_BYTES_MAX = LOG_DATA_ENTRY_BYTES // 2  # of all open files: they must fit into one entry, with what is synced
HEAD_START_TURNS = 2  # of the loop: the journal needs one, and tasks of one turn run in any order


class Closing:
    """Moves dirty bytes from write-back to the journal."""

    def __init__(
        self, session: Session, files: Files, local: Local, unwritten: Unwritten, turns: Turns,
        now_ns: Callable[[], int],
    ) -> None:
        self._session = session
        self._journal = session.journal
        self._files = files
        self._local = local
        self._unwritten = unwritten
        self._turns = turns
        self._now_ns = now_ns
        session.exclusive.surrender = self.surrender
        session.exclusive.give_up = self.give_up
        session.exclusive.kept = self.kept
        session.leases.facts.file = files.get
        self._journal.give = self.give
        self._journal.seal_open = self.seal_open
        local.changing = self._changing

    def _changing(self, ino: int) -> bool:
        file = self._files.get(ino)
        return file is not None and file.changing > 0

    def owned(self, file: File) -> bool:
        """Whether bytes that are written to a file now may stay here until they are asked for."""
        if self._local.owned(file.ino) is None:
            return False
        self._session.exclusive.changed()
        return True

    def late(self, file: File) -> bool:
        """Whether bytes of mapped pages may stay though no lease says so: the kernel gives them back, and waits. Not
        beside a commit, for which they would wait, and whose answer may wait for a recall of the same kind.

        Those of write(2) may not: others may have had a lease too and still show what was before, and nobody is fenced
        for not bringing them, so they might come over what others have written since."""
        recalls = self._session.recalls
        if file.committing or not (recalls.giving_all or recalls.giving(file.ino)):
            return False
        self._session.exclusive.given_late()
        file.late_writes += 1
        return True

    def takes_pages(self, file: File) -> bool:
        """Whether more may come ``late`` for a recall, which a write that is committed now would keep out."""
        return (file.late or not file.exclusive) and self._session.recalls.giving(file.ino)

    async def pages_taken(self, file: File) -> None:
        """Wait until ``takes_pages`` is over, as the commit of a write would have to. TIMEOUT."""
        await self._session.recalls.quiet(self._session.deadline(), file.ino)

    async def show(self, file: File) -> None:
        """Return when nobody sees any more what was before that which was brought for a recall: the service has
        answered that at once. Whoever asks it waits for those who have not forgotten."""
        if not file.unshown:
            return
        late_writes = file.late_writes
        try:
            await self._session.query(GetAttr(file.ino), AttrResult)
        except FsError as error:
            if error.code not in (Code.STALE, Code.UNKNOWN_SESSION):
                raise
        file.shown = max(file.shown, late_writes)

    def size(self, ino: int) -> Optional[int]:
        """How long a file is that nobody else changes; None where that cannot be told."""
        record = self._local.owned(ino)
        return None if record is None or record.attr is None else record.attr.size

    def end(self, file: File) -> Optional[int]:
        """The same with what is dirty, and None also where more than the journal deals with the file."""
        size = self.size(file.ino) if self._unwritten.steady(file) else None
        return None if size is None else max(size, file.dirty.end)

    async def remember(self, ino: int) -> None:
        """Ask for the attributes of a file where no lease tells them, so that ``size`` may."""
        if self._session.leases.attr(ino, self._session.now_s()) is None:
            await self._session.read(GetAttr(ino), own=True)

    def written(self, file: File, count: int, writes: int) -> None:
        """So many bytes come that are not in the journal: what was done before, and no more, is before them. When they
        become too many, those of before go there first, or what was done in between would arrive without them."""
        self._session.leases.facts.worked((file.ino,), writes)
        unsealed = file.unsealed
        if unsealed + count > GROUP_BYTES_MAX:
            self.catch_up(file)
            unsealed = file.unsealed
        if not unsealed:
            file.since = self._journal.newest
        file.written = unsealed + count

    def catch_up(self, file: Optional[File]) -> None:
        """The end of the unit may not take the bytes of a file: they go in now, if anything was done after them."""
        if file is not None and file.since < self._journal.newest and self._sealable(file):
            self.seal(file)

    def stamp(self, file: File, time_ns: int) -> None:
        """A file was written at ``time_ns`` (0: now), and it is decided whether the bytes stay: may fill the journal.

        A ctime from a clock that is ahead of ours would pass for that of a later change, and stay: who compares it, as
        backup tools do, would not find this one. The service is told, or its answers would undo it."""
        file.mtime_ns, file.foretold = time_ns or self._now_ns(), 0
        record = self._session.leases.facts.peek(file.ino) if file.exclusive else None
        if record and record.attr and record.attr.ctime_ns > file.mtime_ns and not (file.committing or file.wishes):
            self._local.set_attr(SetAttr(file.ino, ctime_ns=TIME_NOW))

    def ahead(self, file: File) -> bool:
        """Whether a file is written faster than the journal brings it."""
        return file.journaled > 1 and self._journal.lags

    async def keep_pace(self, file: File) -> None:
        """Wait while it is ``ahead``, a second at most: what a crash loses or a recall waits for must stay little."""
        with trio.move_on_after(JOURNAL_STILL_S):
            while self.ahead(file):
                await self._journal.advanced()

    def credit(self) -> Credit:
        """For who waits behind all that is in the journal now."""
        last = self._journal.newest
        return self._journal.served.credit(lambda: self._journal.holds(last))

    @property
    def servers_have_room(self) -> bool:
        """Whether chunk servers had room for all that is unwritten, when they were last heard of."""
        return self._unwritten.bytes <= self._session.room_bytes

    @property
    def out_of_numbers(self) -> bool:
        """Whether the journal cannot go on before the oldest mutation that is under way is answered."""
        return self._session.out_of_numbers

    def close(self, file: File) -> bool:
        """Have what is dirty committed by the journal, soon; False where the caller has to wait for that himself: it
        is not leased exclusively, the journal is full, or there may be no room for it (rule 13)."""
        if not self.servers_have_room or (file.unsealed and not self._journal.open):
            return False
        if not self.seal(file, carry=file.watched):
            return False
        if file.watched:  # somebody is likely to look at it next, and would have to wait until it has arrived
            self._journal.hurry()
        return True

    @staticmethod
    async def head_start() -> None:
        """Let the journal send a watched file that was just closed, before the program goes on and tells others of it:
        a look that overtook it would cost a recall. Waits for no answer, nor for a batch that is on its way."""
        for _ in range(HEAD_START_TURNS):
            await trio.lowlevel.cancel_shielded_checkpoint()

    def seal(self, file: File, *, carry: bool = False) -> bool:
        """Put the dirty bytes of a file into the journal; False where they must be written back otherwise. ``carry``:
        somebody waits until they are durable."""
        if not file.unsealed:
            return file.journaled > 0
        if file.dead is not None or file.changing or file.committing:  # such a commit may wait for the journal
            return False
        if not file.placed:  # how long the file will be only the service can tell
            if not file.private:
                return False
            self._session.leases.facts.recall(file.ino)
        told = self._local.data(file.ino, file.dirty.spans(), file.mtime_ns)
        time_ns, growth = told or (self._untold(file), None)
        if time_ns is None:
            return False
        record = self._session.leases.facts.peek(file.ino)
        file.foretold = record.attr.version if told and record and record.attr else 0
        self._journal.add_data(file, time_ns, carry=carry, growth=growth)
        return True

    def place(self, file: File) -> None:
        """``seal`` what was just appended at an end that is not known. No batch can take that along, so it needs a
        place of its own now, also while the journal is suspended."""
        with self._journal.resumed():
            self.seal(file)

    def erase(
        self, file: File, low: int, high: Optional[int], change: Callable[[Sequence[Run]], Optional[AttrResult]]
    ) -> Optional[AttrResult]:
        """Cut a file at ``low`` (``high`` None) or make a hole in it. ``change`` has the operation done by the journal,
        and is told which dirty bytes go with it. None: that is not possible now, and nothing has changed.

        What is dirty has to be in the journal before, and nobody else may write it back: else bytes that are written
        later would be committed first, and erased.

        The size would arrive also without bytes that chunk servers refuse, and show zeros in their place. So those that
        stay and lengthen the file are committed first where that is likely, or they were appended."""
        if not file.idle_data:
            careful = file.append_base is not None or file.appended or not self.servers_have_room
            if careful and self._lengthened(file, low, high):
                return None
            streams = file.running and not file.reserved
            if file.wishes or file.requests or streams or file.late or file.recalls or not self._unwritten.pin(file):
                return None
            if file.committing or file.dead is not None or not self.seal(file):
                return None
        gone = [(piece.offset, piece.end) for piece in file.dirty.pieces(low, high)]
        if gone and file.reserved < file.journaled:
            return None  # these bytes were there at some moment, and the journal has not taken them yet
        result = change(gone)
        if result is not None and gone:
            self._unwritten.erase(file, low, high)
        return result

    def _lengthened(self, file: File, low: int, high: Optional[int]) -> bool:
        """Whether dirty bytes outside of [low, high) may lie behind the end that the file has without them."""
        if not file.dirty:
            return False
        foretold = file.journaled or file.ledger.last  # the size counts what is in the journal, or has failed there
        size = 0 if foretold else self.size(file.ino) or 0
        start, end = max(size, file.dirty.start), file.dirty.end
        return start < end and (start < low or (high is not None and high < end))

    def erasing(self, file: File) -> bool:
        """Whether a cut or a hole is still in the journal: until then the file's own task commits nothing newer."""
        return self._session.leases.facts.erasing(file.ino)

    def _untold(self, file: File) -> Optional[int]:
        """The time of a commit of which nothing can be told before it is made: the file was looked at long ago, the
        service has changed a name of it, or its lease is about to end. It is ours all the same, and what is written to
        it comes before what is done later. What is still remembered of it would be told without these bytes."""
        if not (file.private and self._journal.takes_data):
            return None
        time_ns = self._written_ns(file)
        self._session.leases.facts.recall(file.ino)
        self._session.leases.changed((file.ino,))  # what was asked before may be answered without it
        return time_ns

    def _written_ns(self, file: File) -> int:
        """When a file was changed last, as stat(2) has said, where that is known."""
        return self._session.leases.facts.written_ns(file.ino, file.mtime_ns) or self._now_ns()

    def seal_open(self, carry: bool) -> None:
        """Put into the journal what was written to files that are still open and is little.

        Not what streams, or what could not be written back a moment ago: the journal does not wait for that.
        """
        sealed_bytes = 0
        for file in self._unwritten:
            if self._sealable(file):
                sealed_bytes += file.unsealed
                self.seal(file, carry=carry and sealed_bytes <= CARRIED_BYTES_MAX)

    def _sealable(self, file: File) -> bool:
        """Whether what was written to an open file may go into the journal, with nobody asking for it."""
        if not 0 < file.unsealed <= GROUP_BYTES_MAX or file.retry_at > trio.current_time():
            return False
        return not (file.recalls or file.committing or file.removed or (file.running and not file.journaled))

    def behind(self, file: File) -> bool:
        """Whether the journal has to bring something of this file before its data can go; then it hurries."""
        if not self._journal.concerns((file.ino,)):
            return False
        self._journal.hurry()
        return True

    def take(self, file: File) -> bool:
        """Have dirty bytes written back by the journal where that is possible, or has begun."""
        sealed = self._seal_in_order(file)
        return self.behind(file) or sealed

    def _seal_in_order(self, file: File) -> bool:
        """``seal``, also while the journal is suspended: the file's own task would overtake it, and other files."""
        if file.private and not self._journal.takes_data and self._sealable(file):
            self._journal.complete()
        return self.seal(file)

    def complete(self, file: File) -> None:
        """What the file's own task is to commit is seen by nobody else: all that was done before has to go before."""
        if file.private:
            self._journal.complete()

    @staticmethod
    def brings(file: File) -> Callable[[], bool]:
        """The result tells whether the journal has brought all that was written to a file until now. Then nothing is
        left for the file's own task, which would commit later bytes ahead of what was done before them."""
        sealed, whole = file.sealed, file.private and not file.unsealed
        return lambda: whole and file.brought >= sealed and file.ledger.last is None

    async def settle(self, file: File, deadline: float) -> None:
        """Return when the service knows all that the journal has of this file now, or that has to go before."""
        if file.private or self._journal.concerns((file.ino,)):
            await self._journal.drain(deadline, patient=False, while_moving=True)

    async def settle_all(self, deadline: float) -> None:
        """``complete`` and ``settle`` for all files at once."""
        self._journal.complete()
        await self._journal.drain(deadline, patient=False, while_moving=True)

    async def surrender(self, inos: Optional[Collection[int]], deadline: float) -> Sequence[int]:
        """Bring everything that was changed here of these inodes (None: of all), and what was before it. From then on
        they are not leased exclusively any more. Of all, return those that have to be, because a full disk refuses
        their data."""
        left: list[int] = []
        found = self._files if inos is None else map(self._files.get, inos)
        files = [file for file in found if file is not None and in_journal(file)]
        self._turns.recalled(files)
        try:
            spared = inos is not None and self._brought(inos, files)
            while not spared:  # once, but for what waited in a buffer of appends, or was not taken by chunk servers
                for file in filter(_owed, files):
                    self._journal.add_data(file, self._written_ns(file), carry=True)
                await self._journal.drain(deadline)
                # A change of one that was given back goes past the journal, and itself waits for this
                await self._turns.until_changed([file for file in files if file.exclusive], deadline)
                if not any([_owed(file) or file.journaled for file in files]):  # another recall may have put it there
                    break
            for file in files:
                error = file.ledger.last if file.dirty and file.exclusive else None  # others were not tried
                if error is not None and inos is None:
                    left.append(file.ino)
                    continue
                file.exclusive = file.late = False
                if error is not None:  # others see it without, and it must not come over what they write then
                    self._unwritten.lose(file, error)
        finally:
            self._turns.given_back(files)
        return left

    def _brought(self, inos: Collection[int], files: Collection[File]) -> bool:
        """Whether the service has all that was done to these inodes, of which ``files`` are open or were written."""
        return not self._journal.concerns(inos) and all([file.idle_data for file in files])

    def give(self, files: Collection[File]) -> tuple[int, ...]:
        """Of these the journal brings all there is with what it sends next. Give the leases back on those that others
        are likely to look at, where the kernel shows nothing of them: then they need not be recalled."""
        recalls, handed = self._session.recalls, self._session.handing.inos
        quiet = [f for f in files if not (f.recalls or f.late or f.wishes or f.unsealed or f.ino in handed)]
        given = [file for file in quiet if recalls.yields(file.ino)]
        inos = tuple([file.ino for file in given])
        if inos:
            self._session.leases.recall(inos, self._session.now_s())
        for file in given:
            file.exclusive = False
        return inos

    async def given(self, file: File) -> None:
        """Wait for a batch that gives a file back, before its dirty bytes are looked at: it may have been executed, and
        others may have changed them since. Raises as ``Journal.drain``."""
        if file.journaled and not file.exclusive:
            await self._journal.drain(self._session.deadline(), file.ino, patient=False, while_moving=True)

    def give_up(self) -> bool:
        """Sync: no file is leased exclusively any more. False, and nothing has changed, where one has something that is
        not brought."""
        files = [file for file in self._files if in_journal(file) or file.late]
        if not all([file.idle_data for file in files]):
            return False
        for file in files:
            file.exclusive = file.late = False
        return True

    def kept(self) -> Sequence[int]:
        """Sync: the files that stay leased exclusively under a new leader, because they have something that is not
        brought. All others are so no more: who writes to them next asks."""
        for file in self._files:
            if file.idle_data:
                file.exclusive = file.late = False
        return [file.ino for file in self._files if file.exclusive]

    async def sync(self, deadline: float, *, patient: bool) -> list[File]:
        """Wait until everything that was changed here has arrived, as far as it was leased exclusively. Return the
        files in which bytes of before may still be dirty. ``patient`` as in ``Journal.drain``."""
        for file in self._files:
            if not file.left:  # its own task asks whether anybody still needs it, and does not hold up its release
                self._seal_in_order(file)
        written = [(file, self.brings(file)) for file in self._unwritten]
        await self._journal.drain(deadline, patient=patient, while_moving=True)
        return [file for file, brought in written if file.dirty and not brought()]


def _owed(file: File) -> bool:
    """Whether a file has bytes that a recall waits for and the journal has not. Not those that came after the lease was
    given back with a batch: others may be shown the file before them, and nobody is recalled for the journal. Those
    that were refused count while somebody tries them again: given up meanwhile, they would come all the same."""
    again = bool(file.dirty) and file.running and not file.journaled
    return file.exclusive and (file.unsealed > 0 or again) and file.dead is None
