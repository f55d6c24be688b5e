"""Waits at one file: writers for a recall, a recall for changes under way, readers for write-through."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager

import trio

from fusefs.client.askers import killable
from fusefs.client.files import File
from fusefs.client.served import Credit
from node.wire.errors import Code, FsError


class Turns:
    """Counts in ``File`` and the wait for them; ``wait_max_s`` bounds those that have no deadline of their own. What is
    waited for may be behind the journal: ``credit`` is for who begins to wait now."""

    def __init__(self, wait_max_s: float, credit: Callable[[], Credit]) -> None:
        self._wait_max_s = wait_max_s
        self._credit = credit
        self._moved = trio.lowlevel.ParkingLot()

    # --- recalls ------------------------------------------------------------------------------------------------

    def recalled(self, files: Iterable[File]) -> None:
        """Exclusive leases of these are being given back: nobody writes to them meanwhile."""
        for file in files:
            file.recalls += 1

    def given_back(self, files: Iterable[File]) -> None:
        """That has ended."""
        for file in files:
            file.recalls -= 1
        self._moved.unpark_all()

    async def until_given_back(self, file: File) -> None:
        """Wait until the recalls of a file have been served; nothing of that waits for who writes. TIMEOUT, and
        without credit: mapped pages wait here too."""
        story = "another mount asks for this file, and it could not be brought"
        await self._until(lambda: not file.recalls, story, credited=False)

    # --- changes ------------------------------------------------------------------------------------------------

    @contextmanager
    def changing(self, file: File) -> Iterator[None]:
        """A wish that changes the file is under way."""
        file.changing += 1
        try:
            yield
        finally:
            file.changing -= 1
            self._moved.unpark_all()

    async def until_changed(self, files: Collection[File], deadline: float) -> None:
        """Return when no wish that changes one of these files is under way; they may be part of the journal, which the
        service has to have before a lease is given back. TIMEOUT at the deadline."""
        while any(file.changing for file in files):
            with trio.move_on_at(deadline) as scope:
                await self._moved.park()
            if scope.cancelled_caught:
                raise FsError(Code.TIMEOUT, "a change of a file did not reach the metadata service in time")

    # --- writes that are committed before they return --------------------------------------------------------------

    @contextmanager
    def writing_through(self, file: File) -> Iterator[None]:
        """Such a write is under way."""
        file.through += 1
        try:
            yield
        finally:
            file.through -= 1
            self._moved.unpark_all()

    async def until_written_through(self, file: File) -> None:
        """Wait for writes that are committing now, whatever becomes of them. TIMEOUT: they still do. No new ones begin
        meanwhile: asynchronous writes overlap for ever."""
        with self.barrier(file):
            await self._until(lambda: not file.through, "what is being written could not be committed")

    @contextmanager
    def barrier(self, file: File) -> Iterator[None]:
        """Somebody waits for what was written before: programs write no more meanwhile."""
        file.barriers += 1
        try:
            yield
        finally:
            file.barriers -= 1
            self._moved.unpark_all()

    async def until_no_barrier(self, file: File, moves: Callable[[File], bool]) -> None:
        """Wait until every ``barrier`` is lifted. TIMEOUT, but not while the file ``moves``."""
        story = "what was written before could not be committed"
        await self._until(lambda: not file.barriers, story, lambda: moves(file))

    async def until_free(self, file: File, offset: int, length: int, moves: Callable[[File], bool]) -> None:
        """Wait until a write ``replaces`` nothing, behind those that came before: who is passed again and again would
        time out. TIMEOUT, but not while the file ``moves``."""
        place = object()
        file.line.append(place)
        try:
            await self._until(
                lambda: file.line[0] is place and not file.barriers and not file.replaces(offset, length),
                "earlier writes could not be committed", lambda: moves(file),
            )
        finally:
            file.line.remove(place)
            self._moved.unpark_all()

    async def _until(
        self, over: Callable[[], bool], story: str, moves: Callable[[], bool] = lambda: False, *, credited: bool = True
    ) -> None:
        wait_s, credit = self._wait_max_s, self._credit()
        while not over():
            with killable(), trio.move_on_after(wait_s):
                while not over():
                    await self._moved.park()
            if over() or moves():
                wait_s = self._wait_max_s
            elif not (credited and (wait_s := credit(trio.current_time()))):
                raise FsError(Code.TIMEOUT, f"{story} in time")
