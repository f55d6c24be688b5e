"""Write-back, as the journal uses it: what is dirty is put before its turn, and committed with a batch of names."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Optional

from fusefs.client.chunking import extents_max
from fusefs.client.closing import Closing
from fusefs.client.commit import Committer
from fusefs.client.crowding import Crowding
from fusefs.client.files import File, Files
from fusefs.client.flushing import Flushing
from fusefs.client.groups import Group, one_group
from fusefs.client.parcels import Parcels
from fusefs.client.unwritten import Unwritten
from metadata.api import Commit, Committed
from node.wire.errors import Code, FsError
from node.wire.limits import GROUP_BYTES_MAX, LOG_DATA_COMMIT_BYTES


class Reserving:
    """The journal's ``Data``. While something of a file is reserved nobody else writes it back."""

    def __init__(
        self, files: Files, committer: Committer, parcels: Parcels, unwritten: Unwritten, flushing: Flushing,
        closing: Closing, crowding: Crowding,
    ) -> None:
        self._files = files
        self._committer = committer
        self._parcels = parcels
        self._unwritten = unwritten
        self._flushing = flushing
        self._closing = closing
        self.next = crowding.next
        self.follows = crowding.follows
        self.refit = crowding.refit

    def reserve(self, file: File, generation: int, carry: bool) -> Optional[Group]:
        """Put what is dirty and not reserved, where that is one group and nobody else writes the file back; else
        None. Until ``unreserve``, once for each, nobody does. With ``carry`` it may travel with its commit instead."""
        if (file.running and not file.reserved) or file.requests or file.dead is not None:
            return None
        if not file.placed or self._committer.doubts(file):  # or an append might be made twice
            return None
        pieces = file.dirty.between(file.taken if file.reserved else 0, generation)
        first = one_group(pieces, generation)
        if first is None:
            return None
        first.mtime_ns = file.mtime_ns
        first.placed = file.append_base is not None
        file.reserve(generation)
        if not (carry and self._parcels.carry(first)):
            self._parcels.add(file, first)
        return first

    def hasten(self, *, carry: bool) -> None:
        """The journal waits for what it has reserved; with ``carry`` somebody waits for the journal."""
        self._parcels.hasten(carry=carry)

    def carry(self, file: File, groups: Sequence[Group]) -> bool:
        """Have the first bytes of a new file travel with their commits, so that they need no chunk server. False where
        not all can: they are too many or on their way already, or their chunk might have to be rewritten.

        There are several groups where attributes were set before the last write, as ``sed -i`` does."""
        if not file.fresh or sum([group.bytes for group in groups]) > LOG_DATA_COMMIT_BYTES:
            return False
        if file.journaled > 1 and (2 * file.journaled > extents_max(0) or self._closing.erasing(file)):
            return False  # each may add two extents; and what is before a cut is not of an empty file
        return all(self._carry(file, group) for group in groups)

    def _carry(self, file: File, group: Group) -> bool:
        roomy = not file.extents if group.unsure is None else not group.unsure
        return roomy and len(group.runs) == 1 and (bool(group.data) or self._parcels.take_out(group))

    async def put(self, file: File, group: Group) -> None:
        """Put a group that ``put_again`` has not helped; then that may be tried anew. Raises as any put."""
        await self._committer.put_together([group], self._flushing.step(file))
        group.again = False

    def message(self, file: File, put: Group) -> Commit:
        """The commit of a finished put, none of whose chunks is crowded."""
        return self._committer.message(file, [put])

    def landed(self, file: File, put: Group, committed: Committed) -> None:
        """A batch has committed a put."""
        self._flushing.served += 1
        self._committer.commits += 1
        self._committer.landed(file, [put], committed)
        self._flushing.committed(file, ())
        file.brought = put.generation
        if not file.dirty:
            file.ledger.resolve()

    def unreserve(self, file: File) -> None:
        """The file may be written back by others again, once nothing of it is reserved."""
        if not file.release():
            return
        if file.requests:
            self._flushing.start(file)
        self._unwritten.account(file)
        self._files.settle(file)
        self._unwritten.wake()

    async def put_again(self, file: File, group: Group, refusal: Code, behind: Iterable[Group]) -> bool:
        """The service has refused a group. Return whether it was put again and may stay, which is tried once: only the
        group still has those of its bytes that were replaced or erased since."""
        if group.again or not group.has_bytes:
            return False
        group.again = True
        along = _as_old(group, behind) if refusal is Code.STALE_EPOCH else []
        try:
            return await self._committer.put_again([group, *along], refusal, self._flushing.step(file))
        except FsError:  # the file's own task tries next, and tells
            return False

    async def flush_for_journal(self, file: File, generation: int, carry: bool) -> None:
        """Commit what was written up to a generation, by the file's own task: what came later comes after what else was
        done meanwhile. With ``carry`` it may travel with the commit."""
        if file.dirty.between(0, generation):
            await self._flushing.flush(file, carry=carry, upto=generation)
        elif self._closing.erasing(file):  # nothing is left of it, but it was foretold to change the file
            await self._flushing.flush(file, (Commit(file.ino, (), 0, file.mtime_ns, 0),), upto=generation)
        file.brought = generation


def _as_old(refused: Group, behind: Iterable[Group]) -> list[Group]:
    """Groups that were put no later than one whose put is too old, as many as are one group's worth. Each would be
    refused in its turn, and cost an entry of the log and a put: minutes for a journal of small files."""
    found: list[Group] = []
    room_bytes = GROUP_BYTES_MAX - refused.bytes
    for group in behind:
        was_put = group.fitted.is_set() and group.error is None and not (group.data or group.crowded)
        if was_put and group.has_bytes and refused.touched.older(group.touched) == group.touched:
            room_bytes -= group.bytes
            if room_bytes < 0:
                break
            found.append(group)
    return found
