"""Host names in addresses.

libzmq would look a name up at each attempt to connect, in the one thread that moves all messages of the process: a dead
peer and a slow name server would stall the connections to everybody else. So it is given numbers only.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import logging
import math
import socket
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import trio

from node.threads import in_thread
from node.wire.limits import NAME_AGAIN_S

log = logging.getLogger(__name__)

P = TypeVar("P")

_OWN_NAME = "127.0.1.1"  # what Debian's /etc/hosts makes of the name of a host that has no fixed address


def host_name(address: str) -> str:
    """The name in an address; "" where it has numbers, or is no tcp."""
    host = address.removeprefix("tcp://").rpartition(":")[0] if address.startswith("tcp://") else ""
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return "" if host == "*" else host
    return ""


def at(address: str, host: str) -> str:
    """The same port at another host."""
    return f"tcp://{f'[{host}]' if ':' in host else host}:{address.rpartition(':')[2]}"


def look_up(name: str) -> tuple[str, ...]:
    """The numbers of a name, those of IPv6 first; none where that fails. May take long."""
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return ()
    return tuple(sorted(dict.fromkeys(str(entry[4][0]) for entry in found), key=lambda host: ":" not in host))


def to_listen_at(address: str) -> tuple[str, ...]:
    """Where a server binds that others know by this address: each number of its name, as a client may reach one only;
    everywhere, where its name is for it alone a loopback. Raises OSError."""
    name = host_name(address)
    if not name:
        return (address,)
    hosts = look_up(name)
    if not hosts:
        raise OSError(errno.EADDRNOTAVAIL, "its host name is not known", address)
    if hosts == (_OWN_NAME,):
        log.info("%s is %s here, which no other host reaches: listening on all interfaces", name, _OWN_NAME)
        return (at(address, "*"),)
    if "localhost" not in name and all(ipaddress.ip_address(host).is_loopback for host in hosts):
        log.warning("%s is %s here, which no other host reaches: see /etc/hosts", name, " and ".join(hosts))
    return tuple(at(address, host) for host in hosts)


def bind_each(places: Sequence[P], bind: Callable[[P], object]) -> dict[P, OSError]:
    """Bind those of the places that are this host's; return the others. Raises OSError where none is, or another
    program has one."""
    failures = {}
    for place in places:
        try:
            bind(place)
        except OSError as error:
            failures[place] = error
            if error.errno == errno.EADDRINUSE or len(failures) == len(places):
                raise
    return failures


def bound_sockets(host: str, port: int) -> list[socket.socket]:
    """A socket at each number of a host that this one has. May take long. Raises OSError as ``bind_each``, and
    socket.gaierror where the host is not known."""
    sockets: list[socket.socket] = []

    def bind(place: tuple[Any, ...]) -> None:
        sock = opened.enter_context(socket.socket(socket.AF_INET6 if ":" in place[0] else socket.AF_INET))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.bind(place)
        sockets.append(sock)

    found = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    with contextlib.ExitStack() as opened:
        bind_each(list(dict.fromkeys(entry[4] for entry in found)), bind)
        return [sock.dup() for sock in sockets]


class Name:
    """What is known of one name. Its last numbers stay when a look-up fails."""

    def __init__(self, name: str, nursery: trio.Nursery) -> None:
        self.hosts: tuple[str, ...] = ()
        self.ended = trio.Event()  # a look-up has
        self._name = name
        self._nursery = nursery
        self._due_s = -math.inf

    @property
    def tried(self) -> bool:
        """Whether a look-up has ended."""
        return self.ended.is_set()

    def refresh(self) -> None:
        """Look it up in the background, unless that is under way or was done a moment ago."""
        if trio.current_time() >= self._due_s:
            self._due_s = math.inf
            self._nursery.start_soon(self._look_up)

    async def _look_up(self) -> None:
        own = trio.CapacityLimiter(1)  # a name server that hangs must not take the threads of others
        self.hosts = await in_thread(look_up, self._name, abandon_on_cancel=True, limiter=own) or self.hosts
        self.ended.set()
        self._due_s = trio.current_time() + NAME_AGAIN_S
