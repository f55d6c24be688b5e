"""What a chunk server remembers of how others have answered when it read groups from them.

A server with a dying disk stays connected and sends heartbeats, so every order names it. Nothing here makes a source
count as read: a call that is refused fails like one to a server that is down, and is tried again like that.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import trio

from node.wire.errors import Code, FsError
from node.wire.limits import SYNC_REMEMBERED_TIMES
from storage import api

_Key = tuple[int, type]  # server and kind of request: one that cannot read its blocks may well list them


class _Last(NamedTuple):
    took_s: float = 0.0
    timed_out: bool = False
    until_s: float = 0.0


class Sources:
    """The last call of each kind to each server. It is remembered for SYNC_REMEMBERED_TIMES as long as it took: so a
    source that is well again is found out, and finding out that it is not takes a small share of the time."""

    def __init__(self) -> None:
        self._last: dict[_Key, _Last] = {}
        self._callers: dict[_Key, list[object]] = {}  # one entry for each call that is out

    def _recent(self, key: _Key) -> _Last:
        last = self._last.get(key, _Last())
        return last if trio.current_time() < last.until_s else _Last()

    def pull_s(self, server: int) -> float:
        """How long the last pull from a server took, answered or not; 0 where none is remembered."""
        return self._recent((server, api.Get)).took_s

    @contextmanager
    def calling(self, server: int, kind: type, caller: object) -> Iterator[None]:
        """Time one call. Where the last one of its kind has timed out, one caller at a time may try, with as many calls
        as it likes; the others get OVERLOADED at once."""
        key = server, kind
        callers = self._callers.setdefault(key, [])
        if self._recent(key).timed_out and callers and caller not in callers:
            raise FsError(Code.OVERLOADED, "it has timed out lately, and is being tried for another group")
        begun_s = trio.current_time()
        callers.append(caller)
        try:
            yield
        except FsError as error:
            if error.code is Code.TIMEOUT:
                self._note(key, begun_s, timed_out=True)
            raise
        else:
            self._note(key, begun_s, timed_out=False)
        finally:
            callers.remove(caller)

    def _note(self, key: _Key, begun_s: float, *, timed_out: bool) -> None:
        now_s = trio.current_time()
        took_s = now_s - begun_s
        self._last[key] = _Last(took_s, timed_out, now_s + SYNC_REMEMBERED_TIMES * took_s)
