"""Directory listings that are being prefetched: a reader waits for them instead of asking again."""

from __future__ import annotations

from collections.abc import Iterable

import trio

ARRIVES_S = 0.5


class Coming:
    """Listings on their way, each in one question."""

    def __init__(self) -> None:
        self._events: dict[int, trio.Event] = {}  # by directory

    def __contains__(self, ino: int) -> bool:
        return ino in self._events

    def begin(self, inos: Iterable[int]) -> None:
        """These are asked for from now on; until ``end``, however that goes."""
        self._events.update(dict.fromkeys(inos, trio.Event()))

    def end(self, inos: Iterable[int]) -> None:
        """They have come, or will not."""
        for event in {self._events.pop(ino) for ino in set(inos)}:  # a listing has one twice that was renamed
            event.set()

    async def arrives(self, ino: int) -> bool:
        """Wait for the listing of a directory that is on its way, a moment at most; False where none is."""
        event = self._events.get(ino)
        if event is None:
            return False
        with trio.move_on_after(ARRIVES_S):
            await event.wait()
        return True
