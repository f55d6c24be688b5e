"""Links over ZeroMQ: DEALER at the client, ROUTER at the server, ipc or tcp.

A client link uses a socket for one connection and throws it away with it: whatever an old connection still had under
way cannot be mistaken for the new one's. ZeroMQ retries by itself only until a connection stands.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import socket
import stat
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

import trio
import zmq
from zmq.utils.monitor import parse_monitor_message

from node.rpc.link import ClientEvents, ServerReceive
from node.rpc.names import Name, at, bind_each, to_listen_at
from node.rpc.owner import OwnedSocket, never
from node.rpc.security import Security
from node.wire.errors import Code, FsError
from node.wire.frames import HEADER_BYTES
from node.wire.limits import (
    BODY_BYTES_MAX,
    CONNECT_TIMEOUT_S,
    FIRST_ATTEMPT_S,
    HANDSHAKE_TIMEOUT_S,
    HEARTBEAT_INTERVAL_S,
    HEARTBEAT_TIMEOUT_S,
    LINGER_S,
    MESSAGE_BYTES_MAX,
    NAME_AGAIN_S,
    RECEIVING_S,
    RECONNECT_MAX_S,
    RECONNECT_MIN_S,
    REFUSED_RETRY_S,
    SOCKET_PATH_BYTES_MAX,
    UNACKNOWLEDGED_S,
)
from node.wire.types import Buffer

if TYPE_CHECKING:
    from node.rpc.context import Transport

log = logging.getLogger(__name__)

_BROKEN_OFF_MAX = 3  # a peer that just died accounts for one
_RELEASE_POLL_S = 0.002
_LOOK_UP_POLL_S = 0.005
_FRAME_BYTES_MAX = max(MESSAGE_BYTES_MAX, BODY_BYTES_MAX + HEADER_BYTES)


def _ms(seconds: float) -> int:
    return round(seconds * 1000)


def _prepare(sock: zmq.Socket[bytes]) -> None:
    for option, value in (
        (zmq.SNDHWM, 0),  # credit windows bound what is queued; a mark would drop or block
        (zmq.RCVHWM, 0),
        (zmq.MAXMSGSIZE, _FRAME_BYTES_MAX),
        (zmq.HEARTBEAT_IVL, _ms(HEARTBEAT_INTERVAL_S)),
        (zmq.HEARTBEAT_TIMEOUT, _ms(HEARTBEAT_TIMEOUT_S)),
        (zmq.HEARTBEAT_TTL, _ms(HEARTBEAT_TIMEOUT_S)),
        (zmq.HANDSHAKE_IVL, _ms(HANDSHAKE_TIMEOUT_S)),
        # Linux repeats what is not acknowledged after ever longer pauses: after a cut of a minute for another minute
        (zmq.TCP_MAXRT, _ms(UNACKNOWLEDGED_S)),
        (zmq.IPV6, 1),
    ):
        sock.set(option, value)


@contextlib.contextmanager
def _os_errors(address: str) -> Iterator[None]:
    try:
        yield
    except zmq.ZMQError as error:
        raise OSError(error.errno, os.strerror(error.errno or 0), address) from None


def _close(sock: zmq.Socket[bytes], watch: zmq.Socket[bytes] | None) -> None:
    """Close a client's socket and its monitor.

    Where the loop has stood still for minutes, as many events may wait as the monitor takes. ZeroMQ's thread then waits
    with the next one, and holds a lock that disabling needs: so they are taken first."""
    with contextlib.suppress(zmq.Again):
        while watch is not None:
            watch.recv(zmq.NOBLOCK)
    sock.disable_monitor()
    if watch is not None:
        watch.close(0)
    sock.close(0)


class ZmqClientLink:
    """A DEALER and its monitor. See link.ClientLink."""

    def __init__(
        self, transport: Transport, address: str, security: Security, events: ClientEvents, name: Name | None
    ) -> None:
        self._name = name
        self._host = ""  # the number of that name to connect to
        self._tried: set[str] = set()  # those that have had an attempt
        self._transport = transport
        self._address = address
        self._security = security
        self._events = events
        self._owned: OwnedSocket | None = None
        self._session: trio.CancelScope | None = None
        self._life: trio.CancelScope | None = None
        self._announce = False  # connected, but the socket may not take messages yet
        self._stands = False  # this socket's connection came up
        self._reached = False  # somebody accepted this socket's connection, or the last attempt
        self._broken_off = 0  # handshakes in a row that the peer hung up on
        self._monitor: OwnedSocket | None = None
        self._backoff_s = 0.0

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:  # noqa: ASYNC128
        with trio.CancelScope() as self._life:
            while True:
                await self._connection(task_status)
                task_status = trio.TASK_STATUS_IGNORED
                pause_s, self._backoff_s = self._backoff_s, 0.0
                await self._pause(pause_s)

    async def _connection(self, task_status: trio.TaskStatus[None]) -> None:
        """One socket, from connecting to the end of its connection. Where there can be none, because the address is no
        address or the process has no descriptor left, the peer is as good as away."""
        if self._name is not None and not self._choose_host(self._name):
            task_status.started()
            return
        try:
            sock, watch = self._open()
        except zmq.ZMQError as error:
            task_status.started()
            self._backoff_s = REFUSED_RETRY_S
            self._events.link_down(os.strerror(error.errno or 0))
            return
        try:
            self._announce = self._stands = False
            owned = OwnedSocket(sock, 1, self._message, self._turn)
            monitor = self._monitor = OwnedSocket(watch, 2, self._event, never)
            with trio.CancelScope() as self._session:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(owned.run)
                    nursery.start_soon(monitor.run)
                    if self._name is not None:
                        nursery.start_soon(self._follow, self._name)
                    self._owned = owned
                    task_status.started()
        finally:
            self._owned = self._monitor = None
            self._reached = False
            _close(sock, watch)

    def _choose_host(self, name: Name) -> bool:
        """Return whether the name has a number yet. The one that has served before is tried first."""
        if not name.hosts:
            name.refresh()
            self._backoff_s = RECONNECT_MAX_S if name.tried else _LOOK_UP_POLL_S
            if name.tried:
                self._events.link_down("its host name is not known")
            return False
        self._host = self._host if self._host in name.hosts else name.hosts[0]
        return True

    async def _follow(self, name: Name) -> None:
        """While nobody answers: see whether the name has moved."""
        while not self._stands:
            name.refresh()
            await trio.sleep(NAME_AGAIN_S)

    def _try_next_host(self) -> None:
        """An attempt has failed. Not each number of a name need be reached from here."""
        hosts = self._name.hosts if self._name is not None else ()
        if hosts and hosts != (self._host,) and self._owned is not None and not self._stands:
            self._host = hosts[(hosts.index(self._host) + 1) % len(hosts) if self._host in hosts else 0]
            self._backoff_s = RECONNECT_MAX_S / 2
            self.reset()

    def _attempt_s(self) -> float:
        """How long to wait for an answer. Of several numbers each has a short turn first: a firewall may drop what is
        sent to one, and commands do not wait for long."""
        hosts = self._name.hosts if self._name is not None else ()
        first = len(hosts) > 1 and self._host not in self._tried
        self._tried = {*self._tried, self._host}.intersection(hosts)
        return FIRST_ATTEMPT_S if first else CONNECT_TIMEOUT_S

    def _open(self) -> tuple[zmq.Socket[bytes], zmq.Socket[bytes]]:
        """Return a socket that connects, and its monitor."""
        sock = self._transport.context.socket(zmq.DEALER)
        watch: zmq.Socket[bytes] | None = None
        try:
            self._configure(sock)
            watch = sock.get_monitor_socket()
            sock.connect(at(self._address, self._host) if self._host else self._address)
        except BaseException:
            _close(sock, watch)
            raise
        return sock, watch

    async def _pause(self, seconds: float) -> None:
        """Wait before the next attempt, but keep the events' timers going."""
        end = trio.current_time() + seconds
        while trio.current_time() < end:
            due = self._events.link_turn()
            with trio.CancelScope(deadline=min(due, end)) as self._session:
                await trio.sleep_forever()

    def _configure(self, sock: zmq.Socket[bytes]) -> None:
        _prepare(sock)
        sock.set(zmq.LINGER, 0)
        sock.set(zmq.IMMEDIATE, 1)  # nothing is queued for a peer that is not there
        sock.set(zmq.RECONNECT_IVL, _ms(RECONNECT_MIN_S))
        sock.set(zmq.RECONNECT_IVL_MAX, _ms(RECONNECT_MAX_S))
        sock.set(zmq.CONNECT_TIMEOUT, _ms(self._attempt_s()))
        if self._security.keys is not None:
            assert self._security.server_public is not None, "a client names the server it expects"
            sock.set(zmq.CURVE_PUBLICKEY, self._security.keys.public)
            sock.set(zmq.CURVE_SECRETKEY, self._security.keys.secret)
            sock.set(zmq.CURVE_SERVERKEY, self._security.server_public)

    def send(self, head: bytes, data: Sequence[Buffer]) -> bool:
        if self._owned is None:
            return False
        try:
            self._owned.send((head,), data)
        except zmq.Again:
            return False
        return True

    def reset(self, error: FsError | None = None) -> None:
        if error is not None:
            self._backoff_s = REFUSED_RETRY_S
        self._owned = None
        if self._session is not None:
            self._session.cancel()

    @property
    def reaching(self) -> bool:
        return self._reached or (self._name is not None and not self._name.tried)

    def wake_at(self, deadline: float) -> None:
        if self._owned is not None:
            self._owned.wake_at(deadline)
        elif self._session is not None and deadline < self._session.deadline:
            self._session.deadline = deadline

    def close(self) -> None:
        if self._life is not None:
            self._life.cancel()

    def _message(self, heads: Sequence[bytes], data: list[memoryview]) -> None:
        if self._owned is not None:
            self._events.link_message(heads[0], data)

    def _turn(self) -> float:
        if not self._stands and self._monitor is not None:
            self._monitor.drain()  # what has happened counts before a timer does, also when this process was held up
        if self._announce and self._owned is not None and self._owned.takes_messages():
            self._announce = False
            self._events.link_up()
        return self._events.link_turn()

    def _event(self, heads: Sequence[bytes], _data: list[memoryview]) -> None:
        event = parse_monitor_message(list(heads))
        kind = event["event"]
        if kind == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._broken_off = 0
            self._announce = self._stands = True
            if self._owned is not None:
                self._owned.wake()
        elif kind == zmq.EVENT_CONNECTED:
            self._reached = True
        elif kind == zmq.EVENT_CLOSED:
            self._reached = False
        elif kind == zmq.EVENT_CONNECT_RETRIED:
            self._try_next_host()
        elif kind == zmq.EVENT_DISCONNECTED:
            if self._stands:
                self._events.link_down("the connection broke")
                self.reset()
        elif kind == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            self._refused(f"{self._address} does not accept this key")
        elif kind == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            self._refused(f"{self._address} speaks another security mechanism")
        elif kind == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
            self._hung_up(event["value"])

    def _hung_up(self, error: int) -> None:
        """The handshake ended without a word. A peer that hears a mechanism it does not speak may hang up so early
        that its own never arrives; one whose key we do not know cannot tell us."""
        if error not in (errno.EPIPE, errno.ECONNRESET):  # EAGAIN: it said nothing within HANDSHAKE_TIMEOUT_S
            self._broken_off = 0
            self._reached = False
            return
        self._broken_off += 1
        if self._broken_off < _BROKEN_OFF_MAX:
            return
        if self._security.keys is not None:
            self._refused(f"{self._address} broke off the handshake: it does not own the expected key")
        elif self._address.startswith("tcp://"):
            self._refused(f"{self._address} broke off the handshake: it wants a key")

    def _refused(self, detail: str) -> None:
        error = FsError(Code.UNAUTHORIZED, detail)
        self._events.link_refused(error)
        self.reset(error)


class ZmqServerLink:
    """A ROUTER. See link.ServerLink."""

    def __init__(self, transport: Transport, address: str, security: Security) -> None:
        self._transport = transport
        self._address = address
        self._security = security
        self._owned: OwnedSocket | None = None
        self._receive: ServerReceive | None = None
        self._turns: Callable[[], float] = never

    async def open(self) -> None:
        """Bind. Where this process has just closed a server, wait for libzmq, which lets go of an address later."""
        closing = self._transport.closing
        end = trio.current_time() + LINGER_S
        while self._address in closing and trio.current_time() < end:
            try:
                self._bind()
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                await trio.sleep(_RELEASE_POLL_S)
            else:
                break
        else:
            self._bind()
        closing.discard(self._address)

    def _bind(self) -> None:
        if self._address.startswith("ipc://"):
            _clear_ipc(self._address[len("ipc://"):])
        sock = self._transport.context.socket(zmq.ROUTER)
        try:
            _prepare(sock)
            sock.set(zmq.LINGER, _ms(LINGER_S))
            sock.set(zmq.ROUTER_MANDATORY, 1)
            if self._security.keys is not None:
                assert self._security.allowed is not None, "a server has an allow-list"
                sock.set(zmq.CURVE_SERVER, 1)
                sock.set(zmq.CURVE_SECRETKEY, self._security.keys.secret)
                sock.set(zmq.ZAP_DOMAIN, self._transport.zap.admit(self._security.allowed))
            for place, error in bind_each(to_listen_at(self._address), _os_errors(self._address)(sock.bind)).items():
                log.warning("not listening at %s: %s", place, error.strerror)
        except BaseException:
            sock.close(0)
            raise
        self._owned = OwnedSocket(sock, 2, self._message, self._turn, RECEIVING_S)

    async def run(self, receive: ServerReceive, turn: Callable[[], float]) -> None:
        owned = self._owned
        assert owned is not None, "open() first"
        self._receive = receive
        self._turns = turn
        try:
            await owned.run()
        finally:
            self._owned = None
            self._transport.closing.add(self._address)
            owned.sock.close()

    def send(self, peer: bytes, head: bytes, data: Sequence[Buffer]) -> bool:
        if self._owned is None:
            return False
        try:
            self._owned.send((peer, head), data)
        except zmq.ZMQError as error:
            if error.errno in (errno.EHOSTUNREACH, errno.EAGAIN):
                return False
            raise
        return True

    def _message(self, heads: Sequence[bytes], data: list[memoryview]) -> None:
        assert self._receive is not None
        self._receive(heads[0], heads[1] if len(heads) > 1 else b"", data)

    def _turn(self) -> float:
        return self._turns()


def _clear_ipc(path: str) -> None:
    """Remove a stale socket. Refuse what ZeroMQ would do silently: take a living server's path, or serve where others
    may enter."""
    if len(os.fsencode(path)) > SOCKET_PATH_BYTES_MAX:
        raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), path)
    directory = os.stat(os.path.dirname(path) or ".")
    if stat.S_IMODE(directory.st_mode) & 0o077:
        raise PermissionError(errno.EPERM, "the directory of an ipc socket must be private (mode 0700)", path)
    with contextlib.closing(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)) as probe:
        probe.setblocking(False)
        outcome = probe.connect_ex(path)
    if outcome in (0, errno.EAGAIN):
        raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE), f"ipc://{path}")
    if outcome == errno.ECONNREFUSED:
        try:
            os.unlink(path)  # ZeroMQ would too, but where it cannot, it says that the address is in use
        except OSError as error:
            raise OSError(error.errno, f"it is stale, and cannot be removed: {error.strerror}", path) from None
