"""From dirty bytes to durable blocks to one commit: what a group of runs goes through.

Rule 10: a commit is sent only after its blocks are durable on enough servers, or brings their bytes along (``carry``):
then they are as durable as it is. Rule 19: extents and size travel in
the same commit, and groups are committed in file order, so that no reader sees a size before the bytes below it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Optional

import trio
from msgspec.structs import replace

from fusefs.client import chunking
from fusefs.client.blocks import SMALL_BLOCK_BYTES
from fusefs.client.codec import Codec, Encoded, join, named
from fusefs.client.dirty import Piece
from fusefs.client.cuts import Cuts
from fusefs.client.files import File
from fusefs.client.groups import Group, Run, by_chunk
from fusefs.client.logdata import LogData
from fusefs.client.reader import Reader
from fusefs.client.results import before_overload, expect, raise_failed
from fusefs.client.mutation import Mutation
from fusefs.client.session import Session
from fusefs.client.tasks import together
from fusefs.client.writer import Writer
from metadata.api import Attr, AttrResult, Commit, Committed, Extent, Failed, GetAttr, Op, Result
from node.wire.errors import UNDECIDED, Code, FsError
from node.wire.limits import (
    BLOCK_BYTES_MAX, CHUNK_EXTENTS_MAX, COMPACT_EXTENTS_MIN, EXTENTS_PER_CHUNK_MAX, REWRITTEN_CHUNKS_MAX,
)

BOUNDS_KEPT_MAX = 65_536  # chunks of one file whose extents are counted: 64 GiB of it


class Committer:
    """Puts and commits groups of one file at a time; any number of files at once."""

    def __init__(
        self, session: Session, writer: Writer, reader: Reader, codec: Codec, logdata: LogData
    ) -> None:
        self._session = session
        self._logdata = logdata
        self._writer = writer
        self._reader = reader
        self._codec = codec
        self._doubtful: dict[File, tuple[Mutation, Sequence[Group]]] = {}
        self.cuts = Cuts(session)
        self.fragmented: Callable[[int, int], None] = lambda _ino, _chunk: None
        self.commits = 0
        self.rewrites = 0

    @property
    def patient_until(self) -> float:
        """Until when a put may last that waits behind others on a slow line."""
        return self._writer.patient_until

    def moves(self) -> bool:
        """Whether blocks are on their way, and get further."""
        return self._writer.moves()

    def carry(self, group: Group) -> bool:
        """Have the bytes of a group travel with its commit, where they are few; return whether they do."""
        carried = self._logdata.takes(group)
        if carried:
            self._take_along(group)
        return carried

    def _take_along(self, group: Group) -> None:
        for run in group.runs:
            encoded, plain = named(run.parts)
            group.encoded.append(encoded)
            group.data.append(plain)
        self._logdata.commits += 1

    async def uncarry(self, groups: Sequence[Group], deadline: float) -> None:
        """Put what was to travel with its commit after all."""
        for group in groups:
            if group.data:
                group.data = []
                await self.put_together([group], deadline)

    async def put_again(self, groups: Sequence[Group], refusal: Code, deadline: float) -> bool:
        """The service has refused a commit of these. Put them where that helps, and return whether it does."""
        if refusal is Code.LOG_FULL:
            self._logdata.refused()
            await self.uncarry(groups, deadline)
            return True
        if refusal is not Code.STALE_EPOCH:
            return False
        _in_time(refusal, deadline)
        await self._session.learn_epochs(deadline)
        if groups and not await self._touch(groups, deadline):
            await self._store(groups, deadline)
        return True

    async def _touch(self, groups: Sequence[Group], deadline: float) -> bool:
        """Make the puts of groups young again; False where they have to be made again."""
        blocks, pg_epoch = _blocks_of(groups), min([group.touched.pg_epoch for group in groups])
        touched = await self._writer.touch(blocks, pg_epoch, deadline) if blocks else None
        if touched is not None:
            for group in groups:
                group.touched = touched
        return touched is not None

    async def put(self, file: File, group: Group, deadline: float, *, carry: bool = False) -> None:
        """Make the blocks of a group durable; find out meanwhile whether its chunks get crowded. With ``carry`` it may
        travel with its commit instead."""
        if group.crowded:  # from the beginning
            return
        unsure = bool(self.unsure(file, group))
        if carry and self._logdata.takes(group):
            if unsure:
                await self.count(file, group, deadline)
            if not group.crowded:
                self._take_along(group)
                return
            unsure = False
        if unsure:
            await together(lambda: self.count(file, group, deadline), lambda: self.put_together([group], deadline))
        else:
            await self.put_together([group], deadline)

    async def put_together(self, groups: Sequence[Group], deadline: float) -> None:
        """Make the blocks of groups durable, of any files."""
        packed = [group.packs() for group in groups]
        plain = [[part for run in pack for part in run.parts] for packs in packed for pack in packs]
        blocks = iter(await self._codec.encode(plain))
        for group, packs in zip(groups, packed):
            group.take(packs, blocks)
            self._keep(group)
        await self._store(groups, deadline)

    def _keep(self, group: Group) -> None:
        """Remember what a small file consists of: who has just written it copies or reads it soon."""
        run, encoded = group.runs[0], group.encoded[0]
        if run.start == 0 and run.end == encoded.length <= SMALL_BLOCK_BYTES:
            self._reader.came(encoded.block, bytes(join(run.parts)))

    async def merge(self, file: File, group: Group, step: Callable[[], float]) -> None:
        """Put crowded chunks whole, old bytes and new, so that the group can be committed along with others. Only where
        nobody else changes the file, and the service has all that was done to its data before. Of these chunks the
        group keeps the names only: it cannot be put again."""
        await self.uncarry([group], step())
        all_runs: list[Run] = []
        all_encoded: list[Encoded] = []
        for chunk, runs, encoded in group.blocks():
            if chunk in group.crowded:
                assert runs[0].parts, "it is whole already"
                _, _, whole = await self._whole(file, chunk, runs, step())
                (block,) = await self._codec.encode([whole.parts])
                group.touched = group.touched.older(await self._writer.put([block], step()))
                runs, encoded = [Run(whole.start, whole.end, [])], [Encoded(block.block, block.length, b"")]
                file.extents[chunk] = 1
                self.rewrites += 1
            all_runs += runs
            all_encoded += encoded
        group.runs, group.encoded = all_runs, all_encoded
        group.crowded.clear()

    async def _whole(self, file: File, chunk: int, runs: Sequence[Run], deadline: float) -> tuple[Attr, bytes, Run]:
        """One run of all that a chunk has, and gets; and the attributes and its mark as of what it has: of the service,
        whose data version the journal may be ahead of."""
        pieces = [Piece(run.start, b"".join(run.parts), 0, 0) for run in runs]
        attr, mark, parts = await self._reader.overlaid(file.ino, chunk, pieces, deadline)
        start = chunk * BLOCK_BYTES_MAX
        return attr, mark, Run(start, start + sum(map(len, parts)), parts)

    async def _store(self, groups: Sequence[Group], deadline: float) -> None:
        try:
            touched = await self._writer.put(_blocks_of(groups), deadline)
        except FsError:
            for group in groups:  # else what failed before might keep all out of the log for as long as puts fail
                self._logdata.ended(group)
            raise
        for group in groups:
            group.touched = touched

    def unsure(self, file: File, group: Group) -> list[int]:
        """The chunks that may get crowded with this group; asked once for each, in the order of the file."""
        if group.unsure is None:
            group.unsure = self.estimate(file, group)
        return group.unsure

    def estimate(self, file: File, group: Group) -> list[int]:
        """Raise the bounds of extents in each chunk; return the chunks where the bound does not settle it."""
        unsure = []
        if len(file.extents) >= BOUNDS_KEPT_MAX:
            file.forget_bounds()
        for chunk, runs in by_chunk(group.runs):
            if runs[0].fills_chunk:
                file.extents[chunk] = 1
                continue
            bound = file.extents.get(chunk, 0 if file.fresh else EXTENTS_PER_CHUNK_MAX)
            file.extents[chunk] = bound + 2 * len(runs)
            if file.extents[chunk] > chunking.extents_max(chunk):
                unsure.append(chunk)
        return unsure

    async def count(self, file: File, group: Group, deadline: float) -> None:
        """Find out which chunks get crowded: exactly, on what is committed now, and without waiting for the journal,
        which may come to wait for this file meanwhile."""
        try:
            found = await self._reader.chunks(file.ino, self.unsure(file, group), deadline)
        except FsError as error:
            if error.code is Code.STALE and in_journal(file):
                return  # which has yet to make it: nothing of it is there
            raise
        for chunk, runs in by_chunk(group.runs):
            if chunk not in found:
                continue
            start, (attr, extents) = chunk * BLOCK_BYTES_MAX, found[chunk]
            if file.append_base is not None and not group.placed and attr.size > start:
                # An append lands in the chunk of the true end, which need not be the one we believe in
                last = chunking.chunk_of(attr.size)
                runs = [Run(attr.size, attr.size + 1, [])]
                if last != chunk:
                    _, extents = (await self._reader.chunks(file.ino, (last,), deadline))[last]
            count = chunking.extents_after(extents, [(run.start, run.end) for run in runs])
            file.extents[chunk] = count
            if count > chunking.extents_max(chunk):
                group.crowded.add(chunk)

    async def commit(
        self, file: File, groups: Sequence[Group], ops: tuple[Op, ...], deadline: float
    ) -> tuple[Result, ...]:
        """Commit groups that were put, next in file order, and execute ``ops`` in the same step, or the next one
        after an append; return their results.

        The caller has settled the file before it took the groups.

        On return the file's buffer has forgotten what was committed. An error leaves it dirty.
        """
        if not any(group.crowded for group in groups):
            try:
                return await self._commit(file, groups, ops, deadline)
            except FsError as error:
                if error.code is not Code.TOO_BIG:
                    raise
            await self.uncarry(groups, deadline)
            for group in groups:  # other mounts have added extents, and our bounds are wrong
                group.crowded = _partly(group)
        while file.append_base is not None:
            await self._rewrite_end(file, deadline)
            try:
                return await self._commit(file, groups, ops, deadline)
            except FsError as error:
                if error.code is not Code.TOO_BIG:
                    raise
            _in_time(Code.TOO_BIG, deadline)  # who was faster has left the end as it was, or has filled it again
        for group in groups[:-1]:
            await self._rewrite(file, group, (), deadline)
        return await self._rewrite(file, groups[-1], ops, deadline)

    async def execute(self, file: File, ops: tuple[Op, ...], deadline: float) -> tuple[Result, ...]:
        """Execute ops on a file that has nothing to commit."""
        with _submitting(file) as journal:
            results = await self._session.submit(
                *ops, stop_on_error=True, incarnation=file.incarnation, deadline=deadline, journal=journal,
                keeps=partial(self.cuts.keeps, file),
            )
        if not file.journaled:
            self._unforetold(file)
        return results

    def _unforetold(self, file: File) -> None:
        """Sync: the file's own task has changed it in a way that was not foretold. Where the journal has got more of it
        meanwhile, a name that goes or its locks, the service's answer is older than what is remembered, and is not
        taken before all has arrived: neither of them is true until then."""
        if self._session.journal.concerns((file.ino,)):
            self._session.leases.facts.recall(file.ino)

    def _own_landed(self, file: File, groups: Sequence[Group], committed: Committed) -> None:
        if not file.journaled or (file.written and groups[-1].generation > file.sealed):
            self._unforetold(file)
        self.landed(file, groups, committed)

    async def submit(self, file: File, ops: tuple[Op, ...], deadline: float) -> tuple[Result, ...]:
        """Execute ops that concern others too."""
        return await self._session.submit(*ops, stop_on_error=True, incarnation=file.incarnation, deadline=deadline)

    async def gone(self, file: File, deadline: float) -> bool:
        """Whether the service has the inode no more."""
        try:
            await self._session.query(GetAttr(file.ino), AttrResult, deadline, journal=True)
        except FsError as error:
            if error.code is not Code.STALE:
                raise
            return True
        return False

    def doubts(self, file: File) -> bool:
        """Whether nobody knows what became of an append, or of a cut."""
        return file in self._doubtful or file in self.cuts

    def doubted(self, file: File) -> int:
        """Up to which generation appended bytes may have landed though nobody knows; 0: none."""
        return self._doubtful[file][1][-1].generation if file in self._doubtful else 0

    async def settle(self, file: File, deadline: float) -> None:
        """Learn what became of an append whose outcome is unknown: it must not be made twice. So of a cut."""
        if file in self.cuts:
            await self.cuts.settle(file, deadline)
        if file not in self._doubtful:
            return
        mutation, groups = self._doubtful[file]
        try:
            results = await self._session.finish_again(mutation, deadline)
        except FsError as error:
            if error.code not in UNDECIDED:
                self.forget(file)
            if file not in self._doubtful:  # also if it was forgotten before it got its new number
                self._session.abandon(mutation)
            raise
        self._doubtful.pop(file, None)
        if isinstance(results[0], Committed):
            self._own_landed(file, groups, results[0])

    async def _commit(
        self, file: File, groups: Sequence[Group], ops: tuple[Op, ...], deadline: float, base_version: int = 0
    ) -> tuple[Result, ...]:
        if ops and file.append_base is not None:  # an append in doubt is made later, and they must not be
            await self._commit(file, groups, (), deadline, base_version)
            return await self.execute(file, ops, deadline)
        while True:
            commit = self.message(file, groups, base_version)
            results = await self._submit(file, groups, (commit, *ops), deadline)
            first = results[0]
            if not isinstance(first, Failed):
                break
            if not await self.put_again(groups, Code(first.code), deadline):
                raise_failed(first)
        return await self._concluded(file, groups, ops, results, deadline)

    async def _concluded(
        self, file: File, groups: Sequence[Group], ops: tuple[Op, ...], results: tuple[Result, ...], deadline: float
    ) -> tuple[Result, ...]:
        """A Submit has committed groups; return the results of the ops that went with it."""
        self.commits += 1
        self._own_landed(file, groups, expect(results[0], Committed))
        done = before_overload(results[1:])
        rest = ops[len(done) :]  # what went before them was enough for one Submit
        return done + await self.execute(file, rest, deadline) if rest else done

    def message(self, file: File, groups: Sequence[Group], base_version: int = 0) -> Commit:
        base = None if groups[0].placed else file.append_base
        extents: list[Extent] = []
        data: list[bytes] = []
        touched = groups[0].touched
        for group in groups:
            extents += group.extents()
            data += group.data
            touched = touched.older(group.touched)
        return Commit(
            file.ino,
            tuple(extents),
            groups[-1].end,
            groups[-1].mtime_ns or _mtime_ns(file, groups),
            touched.epoch,
            append=base is not None,
            expected_size=base or 0,
            base_version=base_version,
            pg_epoch=touched.pg_epoch,
            data=b"".join(data),
        )

    async def _submit(
        self, file: File, groups: Sequence[Group], ops: tuple[Op, ...], deadline: float
    ) -> tuple[Result, ...]:
        if file.append_base is None:  # may be made again: it writes the same bytes to the same place
            return await self.execute(file, ops, deadline)
        with _submitting(file) as journal:
            mutation = await self._session.begin(
                *ops, stop_on_error=True, incarnation=file.incarnation, deadline=deadline, journal=journal
            )
            try:
                return await self._session.finish(mutation, deadline)
            except FsError as error:
                if file.dirty and error.code in UNDECIDED and mutation.doubtful:
                    self._doubtful[file] = mutation, groups
                raise
            finally:
                if file not in self._doubtful:  # one that stays under way for ever would end up stopping the session
                    self._session.abandon(mutation)

    def landed(self, file: File, groups: Sequence[Group], committed: Committed) -> None:
        """Sync: the buffer forgets what is committed now."""
        for group in groups:
            self._logdata.landed(group)
            for encoded, plain in zip(group.encoded, group.data):
                self._reader.came(encoded.block, plain)
        before = file.known
        if not in_journal(file):
            file.note(committed.attr)
        else:  # what is known by right of the lease may be ahead of it, and what was told by that right of others
            file.known = None
        for group in groups:  # each has all that is as old between its ends
            file.dirty.clean(group.start, group.end, group.generation)
        if file.uncovered:
            to_be_recalled = file.private and self._session.leases.held(self._session.now_s())
            file.uncovered = bool(file.dirty) and not to_be_recalled  # else this might go on, and nobody could ask
            self._session.recalls.doubted((file.ino,))
        self._tell_fragmented(file, groups)
        if file.append_base is not None:
            start, end = groups[0].start if groups[0].placed else file.append_base, groups[-1].end
            file.append_base = committed.offset + end - start
            if committed.offset != start:
                file.dirty.shift(committed.offset - start)
                file.moved += committed.offset - start
                _appended_by_others(file, before, committed.attr)

    def _tell_fragmented(self, file: File, groups: Sequence[Group]) -> None:
        for chunk in {chunking.chunk_of(run.start) for group in groups for run in group.runs if not run.fills_chunk}:
            if file.extents.get(chunk, 0) >= COMPACT_EXTENTS_MIN:
                self.fragmented(file.ino, chunk)

    # --- chunks with too many extents ---------------------------------------------------------------------------

    async def _rewrite(self, file: File, group: Group, ops: tuple[Op, ...], deadline: float) -> tuple[Result, ...]:
        """``_in_parts``; once more where other mounts have filled a chunk that was not known to be crowded."""
        done: set[int] = set()
        try:
            return await self._in_parts(file, group, ops, done, deadline)
        except FsError as error:
            if error.code is not Code.TOO_BIG or group.crowded >= _partly(group):
                raise
        group.crowded |= _partly(group)
        return await self._in_parts(file, group, ops, done, deadline)

    async def _in_parts(
        self, file: File, group: Group, ops: tuple[Op, ...], done: set[int], deadline: float
    ) -> tuple[Result, ...]:
        """Commit a group in file order, some chunks at a time; crowded ones become one block of old and new bytes. Ops
        go with the last: without the cut that they make, a crash would leave the file with only some of its writes.
        Chunks that are ``done`` are not committed twice, for others may have written there since."""
        if not group.crowded:
            return await self._commit(file, [group], ops, deadline)
        parts: dict[int, Group] = {}
        crowded: list[int] = []  # of them
        for chunk, runs, encoded in group.blocks():
            if chunk in done:
                continue
            if len(crowded) == REWRITTEN_CHUNKS_MAX:
                await self._rewrite_some(file, parts, crowded, (), deadline)
                done.update(parts)
                parts, crowded = {}, []
            part = parts[chunk] = Group(runs, group.generation)
            part.encoded, part.touched = encoded, group.touched
            if chunk in group.crowded:
                crowded.append(chunk)
        return await self._rewrite_some(file, parts, crowded, ops, deadline)

    async def _rewrite_some(
        self, file: File, parts: Mapping[int, Group], crowded: Sequence[int], ops: tuple[Op, ...], deadline: float
    ) -> tuple[Result, ...]:
        if not crowded:
            return await self._commit(file, list(parts.values()), ops, deadline)
        while not (results := await self._overlay(file, parts, crowded, ops, deadline)):
            if any(len(parts[chunk].runs) > CHUNK_EXTENTS_MAX for chunk in crowded):  # they can never go as they are
                continue
            # Who is faster may never leave these chunks alone for long enough; then it is he who puts them together
            await self.put_together([parts[chunk] for chunk in crowded], deadline)
            try:
                return await self._commit(file, list(parts.values()), ops, deadline)
            except FsError as error:
                if error.code is not Code.TOO_BIG:
                    raise
        results = await self._concluded(file, list(parts.values()), ops, results, deadline)
        file.extents.update(dict.fromkeys(crowded, 1))
        return results

    async def _overlay(
        self, file: File, parts: Mapping[int, Group], crowded: Sequence[int], ops: tuple[Op, ...], deadline: float
    ) -> tuple[Result, ...]:
        """Read crowded chunks, overlay, put, and commit with the others. Return the results of the commit and the ops;
        none where it has to be done again, as when another mount changed one of them meanwhile."""
        found: dict[int, tuple[Attr, bytes, Run]] = {}

        async def read(chunk: int) -> None:
            found[chunk] = await self._whole(file, chunk, parts[chunk].runs, deadline)

        await together(*[partial(read, chunk) for chunk in crowded])
        version = min(attr.data_version for attr, _, _ in found.values())
        marks = tuple((chunk, mark) for chunk, (_, mark, _) in found.items())
        merged = {chunk: Group([run], parts[chunk].generation) for chunk, (_, _, run) in found.items()}
        encoded = await self._codec.encode([run.parts for _, _, run in found.values()])
        touched = await self._writer.put(encoded, deadline)
        for part, block in zip(merged.values(), encoded):
            part.encoded, part.touched = [block], touched
        self.rewrites += len(merged)
        # Clean only what these groups took: the rest of a chunk may have been written meanwhile, or lie under a cut
        commit = self.message(file, [merged.get(chunk, part) for chunk, part in parts.items()], version)
        results = await self.execute(file, (replace(commit, base_marks=marks), *ops), deadline)
        first = results[0]
        if isinstance(first, Failed):
            if first.code not in (Code.STALE_EPOCH, Code.VERSION_MISMATCH):
                raise_failed(first)
            _in_time(Code(first.code), deadline)
            others = [part for chunk, part in parts.items() if chunk not in crowded]
            await self.put_again(others, Code(first.code), deadline)  # where that helps; the crowded are made anew
            return ()
        return results

    async def _rewrite_end(self, file: File, deadline: float) -> None:
        """Make one block of the chunk that the true end of the file is in, before bytes are appended to it. That may
        be refused, as where somebody else has written meanwhile; the append need not wait for our tidiness."""
        attr = (await self._session.query(GetAttr(file.ino), AttrResult, deadline, journal=True)).attr
        if not attr.size % BLOCK_BYTES_MAX:
            return
        commit = await self.as_one_block(file, chunking.chunk_of(attr.size), deadline)
        if commit is None:
            return
        first = (await self.execute(file, (commit,), deadline))[0]
        if isinstance(first, Failed):
            if first.code not in (Code.VERSION_MISMATCH, Code.STALE_EPOCH):
                raise_failed(first)
            await self.put_again((), Code(first.code), deadline)  # learns the epochs
        file.extents.clear()

    async def as_one_block(self, file: File, chunk: int, deadline: float) -> Optional[Commit]:
        """Put all that the service has of a chunk as one block; return the commit of that, which is refused where the
        chunk has changed since. None: it was cut off."""
        attr, mark, whole = await self._whole(file, chunk, (), deadline)
        if not whole.parts:
            return None
        encoded = await self._codec.encode([whole.parts])
        touched = await self._writer.put(encoded, deadline)
        self.rewrites += 1
        return Commit(
            file.ino,
            tuple(chunking.extents_of(whole.start, whole.end, encoded[0].block, encoded[0].length)),
            whole.end,
            file.mtime_ns,
            touched.epoch,
            base_version=attr.data_version,
            pg_epoch=touched.pg_epoch,
            base_marks=((chunk, mark),),
        )

    def forget(self, file: File) -> None:
        """Nothing of the file will be appended again, or its session has ended: no matter what became of it."""
        self.cuts.forget(file)
        doubtful = self._doubtful.pop(file, None)
        if doubtful is not None:
            self._session.abandon(doubtful[0])


def in_journal(file: File) -> bool:
    """Whether commits of a file belong to the journal: nobody else sees it before they have arrived."""
    return file.exclusive or file.journaled > 0


@contextmanager
def _submitting(file: File) -> Iterator[Callable[[], bool]]:
    """The file's own task has the service execute something. Yields what tells whether that is part of the journal."""
    file.submitting = True
    try:
        yield partial(in_journal, file)
    finally:
        file.submitting = False


def _appended_by_others(file: File, before: Optional[Attr], now: Attr) -> None:
    """An append has landed behind those of others. Each of their commits counts as one more extent: to ask before each
    line of a shared log would cost as much as the line, and the service refuses what has too many after all."""
    last = chunking.chunk_of(now.size)
    bound = file.extents.get(last)
    file.forget_bounds()
    if bound is not None and before is not None and before.data_version < now.data_version:
        file.extents[last] = bound + now.data_version - before.data_version - 1


def _partly(group: Group) -> set[int]:
    """The chunks of which a group replaces only a part."""
    return {chunk for chunk, runs in by_chunk(group.runs) if not runs[0].fills_chunk}


def _blocks_of(groups: Sequence[Group]) -> list[Encoded]:
    """Each once."""
    return list({encoded.block: encoded for group in groups for encoded in group.encoded}.values())


def _in_time(refusal: Code, deadline: float) -> None:
    """A commit has to be made again. TIMEOUT where it is too late for that."""
    if trio.current_time() >= deadline:
        raise FsError(Code.TIMEOUT, f"data could not be committed in time; last: {refusal.name}")


def _mtime_ns(file: File, groups: Sequence[Group]) -> int:
    """The time of the last write for the commit after which nothing is dirty. Each commit raises mtime (rule 6), so
    what goes before stays some ns below: else the last one would end later than the write, and change a time that
    programs have seen."""
    left = file.dirty.bytes - sum(group.bytes for group in groups) if in_journal(file) else 0
    return file.mtime_ns - (left + BLOCK_BYTES_MAX - 1) // BLOCK_BYTES_MAX if left > 0 else file.mtime_ns
