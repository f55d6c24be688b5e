"""One owner task per ZeroMQ socket.

A ZeroMQ descriptor is edge-triggered: it becomes readable once for a change and any later call into the socket, a
send as well, may swallow the change. Three habits follow, and leaving out any one hangs a connection sooner or later:

- the owner reads until nothing is left, then reads EVENTS again, and waits only when that says nothing is there;
- nothing touches the socket between that look and the wait;
- who sends while the owner waits looks at EVENTS afterwards and wakes the owner when there is input.

Only the owner receives. Sending is allowed from any task, because nothing here is awaited in the middle.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence

import trio
import zmq

from node.wire.limits import FRAME_PARTS_MAX
from node.wire.types import Buffer

_DRAIN_MAX = 128  # messages before other tasks get a turn
_COPY_BELOW_BYTES = 256 * 1024  # below, a copy is cheaper than the bookkeeping of sharing

# Plain ints: the enumerations of pyzmq cost more than the calls that they go to.
_NOBLOCK = int(zmq.NOBLOCK)
_MORE = int(zmq.NOBLOCK) | int(zmq.SNDMORE)
_POLLIN = int(zmq.POLLIN)
_POLLOUT = int(zmq.POLLOUT)

Receive = Callable[[Sequence[bytes], list[memoryview]], None]


class OwnedSocket:
    """A socket with its owner task.

    ``receive`` gets the first ``heads`` frames as bytes and the others as views into ZeroMQ's buffers. ``turn`` is
    called before each wait and returns the time (trio's clock) at which the owner must not wait any longer. When
    it has been receiving for ``busy_s``, other tasks get a turn.
    """

    def __init__(
        self, sock: zmq.Socket[bytes], heads: int, receive: Receive, turn: Callable[[], float], busy_s: float = math.inf
    ) -> None:
        self.sock = sock
        self._heads = heads
        self._receive = receive
        self._turn = turn
        self._busy_s = busy_s
        self._readable = functools.partial(zmq.zmq_poll, [(sock, _POLLIN)], 0)  # EVENTS, without its enumeration
        self._awake = True  # the owner will look at EVENTS before it waits
        self._park: trio.CancelScope | None = None

    def send(self, frames: Sequence[bytes], data: Sequence[Buffer] = ()) -> None:
        """Send one message. Raises zmq.Again (no connection) or zmq.ZMQError EHOSTUNREACH (no such peer)."""
        send = self.sock.send
        last = frames[-1]
        for frame in frames[:-1]:
            send(frame, _MORE)
        if data:
            send(last, _MORE)
            for part in data[:-1]:
                send(part, _MORE, copy=len(part) < _COPY_BELOW_BYTES)
            send(data[-1], _NOBLOCK, copy=len(data[-1]) < _COPY_BELOW_BYTES)
        else:
            send(last, _NOBLOCK)
        if not self._awake and self._readable():
            self.wake()

    def takes_messages(self) -> bool:
        """Whether a send would succeed."""
        return bool(_get_int(self.sock, zmq.EVENTS) & _POLLOUT)

    def wake(self) -> None:
        """Make the owner take another turn."""
        self._awake = True
        if self._park is not None:
            self._park.cancel()

    def wake_at(self, deadline: float) -> None:
        """Make the owner take another turn at ``deadline``, or sooner."""
        if self._park is not None and deadline < self._park.deadline:
            self._park.deadline = deadline

    async def run(self) -> None:
        """Own the socket until cancelled; does not close it."""
        descriptor = _get_int(self.sock, zmq.FD)
        while True:
            with trio.CancelScope() as self._park:  # one for many waits: it costs more than a small message
                await self._serve(descriptor, self._park)

    async def _serve(self, descriptor: int, park: trio.CancelScope) -> None:
        """Take turns until ``park`` is cancelled. Its deadline is never put off: a turn too many does no harm."""
        due = math.inf
        while True:
            self._awake = True
            self.drain()
            deadline = self._turn()
            if self._readable():
                await trio.lowlevel.checkpoint()
                continue
            if deadline < due:
                park.deadline = due = deadline
            self._awake = False
            await trio.lowlevel.wait_readable(descriptor)

    def drain(self) -> None:
        """Receive what is there. From another task than the owner's too: what comes later is a new edge for it."""
        recv, until_s = self.sock.recv, trio.current_time() + self._busy_s
        for _ in range(_DRAIN_MAX):
            try:
                frame = recv(_NOBLOCK, copy=False)
            except zmq.Again:
                return
            heads = [frame.bytes]
            data: list[memoryview] = []
            while frame.more:
                frame = recv(_NOBLOCK, copy=False)
                if len(heads) < self._heads:
                    heads.append(frame.bytes)
                elif len(data) <= FRAME_PARTS_MAX:  # one more than allowed is enough to be refused
                    data.append(frame.buffer)
            self._receive(heads, data)
            if not self._readable() or trio.current_time() >= until_s:  # the first is cheaper than the exception
                return


def never() -> float:
    """A turn that has nothing to do."""
    return math.inf


def _get_int(sock: zmq.Socket[bytes], option: int) -> int:
    value = sock.get(option)
    assert isinstance(value, int)
    return value
