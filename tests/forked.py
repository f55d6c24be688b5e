"""Start our programs without loading Python and its libraries for each, which takes longer than most of them run.

A process that has loaded a program forks one for each start. That runs ``main`` as the executable does, with the
caller's environment, directory, network and command line, and ends as it would, but for freeing its modules. The
servers and mounts that such a ``fusefs`` command starts are forked too, unless the test has changed how Python begins.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import json
import os
import runpy
import select
import selectors
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from node.host.identity import stat_fields
from node.host.loading import load

REQUEST_BYTES_MAX = 1 << 17
FDS_MAX = 8
LINE_BYTES_MAX = 8192  # of a command line: it is written over that of the process that forks
ARGUMENTS_BEGIN, ARGUMENTS_END = 45, 46  # of ``stat_fields``
CLONE_NEWNET = 0x4000_0000

COMMANDS = "fusefs.cli"
# Members that are forked from one process would hash strings alike, and could not notice that their states depend on it
DAEMONS = {"metadata.server": 3, "storage.server": 1, "fusefs.mount": 1}

_ENVIRONMENT = dict(os.environ)  # before any test has changed it
_Popen = subprocess.Popen
_lock = threading.Lock()
_lines: dict[int, socket.socket] = {}  # to the process that forks commands, by the pid of who has started it
_net = ""  # the network namespace that this process has joined


class Process:
    """As much of a ``subprocess.Popen`` as is used. It has no input, and gets ``fds`` under the numbers that are their
    keys. Its pid is its own until it was waited for, as that of a child. ``net``: the path of its network namespace,
    where that is not the caller's."""

    def __init__(
        self, line: socket.socket, command: Sequence[str], fds: Mapping[int, int], env: Mapping[str, str], cwd: str,
        *, new_session: bool = False, net: str = "",
    ) -> None:
        blocked = list(signal.pthread_sigmask(signal.SIG_BLOCK, ()))
        request = json.dumps([command, list(fds), dict(env), cwd, new_session, blocked, net or _net]).encode()
        assert len(request) <= REQUEST_BYTES_MAX
        self.returncode: int | None = None
        self._fate, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            socket.send_fds(line, [request], [theirs.fileno(), *fds.values()])
        self.pid = int(self._fate.recv(64))

    def poll(self) -> int | None:
        ready = select.poll()
        if self.returncode is None:
            ready.register(self._fate, select.POLLIN)
        return self.wait() if ready.poll(0) else self.returncode

    def wait(self) -> int:
        if self.returncode is None:
            with self._fate:
                self.returncode = int(self._fate.recv(64))
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def run(command: list[str], timeout_s: float, net: str = "") -> subprocess.CompletedProcess[str]:
    """As ``subprocess.run`` without input and with its output captured: returns when the command has ended and nobody
    holds its output any more; after ``timeout_s`` kills it and raises TimeoutExpired."""
    pipes = {number: os.pipe() for number in (1, 2)}
    said = {reading: bytearray() for reading, _ in pipes.values()}
    stdout, stderr = said.values()
    try:
        try:
            fds = {number: writing for number, (_, writing) in pipes.items()}
            process = Process(_commands(), command, fds, os.environ, os.getcwd(), net=net)
        finally:
            for _, writing in pipes.values():
                os.close(writing)
        try:
            if not _read_all(said, timeout_s):
                raise subprocess.TimeoutExpired(command, timeout_s, bytes(stdout), bytes(stderr))
            code = process.wait()
        finally:
            process.kill()
            process.wait()
    finally:
        for reading in said:
            os.close(reading)
    return subprocess.CompletedProcess(command, code, stdout.decode(errors="replace"), stderr.decode(errors="replace"))


def _read_all(said: dict[int, bytearray], timeout_s: float) -> bool:
    """Return whether all descriptors have come to their end in time."""
    deadline = time.monotonic() + timeout_s
    with selectors.DefaultSelector() as selector:
        for reading in said:
            selector.register(reading, selectors.EVENT_READ)
        while selector.get_map() and (left_s := deadline - time.monotonic()) > 0:
            for key, _ in selector.select(left_s):
                if more := os.read(key.fd, 1 << 16):
                    said[key.fd] += more
                else:
                    selector.unregister(key.fd)
        return not selector.get_map()


def _commands() -> socket.socket:
    with _lock:
        if os.getpid() not in _lines:
            line, forking = _start_forking(COMMANDS)
            atexit.register(lambda: (line.shutdown(socket.SHUT_RDWR), line.close(), forking.wait()))
            _lines[os.getpid()] = line
        return _lines[os.getpid()]


def _start_forking(package: str) -> tuple[socket.socket, subprocess.Popen[bytes]]:
    """Start a process that forks this program, until everybody has closed the line to it."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    words = [sys.executable, "-P", __file__, package, " " * LINE_BYTES_MAX]
    with theirs:
        return ours, _Popen(words, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, cwd="/", env=_ENVIRONMENT)


def _fork_daemons() -> None:
    """From now on ``subprocess.Popen`` has servers and mounts forked."""
    forking = {package: [_start_forking(package) for _ in range(count)] for package, count in DAEMONS.items()}

    def popen(command: Sequence[str], **how: Any) -> Any:
        env, package = how.get("env", os.environ), command[3] if command[:3] == [sys.executable, "-P", "-m"] else ""
        if package not in forking or _of_python(env) != _of_python(_ENVIRONMENT):
            return _Popen(command, **how)
        line, _ = forking[package][ord(command[-1][-1]) % len(forking[package])]  # the name of a server ends its line
        fds = {1: how.get("stdout", 1), 2: how.get("stderr", 2), **{fd: fd for fd in how.get("pass_fds", ())}}
        return Process(line, command, fds, env, how.get("cwd", os.getcwd()), new_session="start_new_session" in how)

    subprocess.Popen = popen


def _of_python(env: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in env.items() if name.startswith(("PYTHON", "LD_"))}


def _next_start() -> list[str]:
    """Fork for each request, until who has started us has gone. Returns in the process that is to run a command."""
    with socket.socket(fileno=os.dup(0)) as line:
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        while True:
            request, fds, _, _ = socket.recv_fds(line, REQUEST_BYTES_MAX, FDS_MAX)
            if not request:
                sys.exit()
            if not os.fork():
                break
            for fd in fds:
                os.close(fd)
    fate, *given = fds
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if pid := os.fork():
        try:
            for fd in (0, 1, 2, *given):
                os.close(fd)
            _tell_end(pid, fate)
        finally:
            os._exit(0)
    command, numbers, env, cwd, new_session, blocked, net = json.loads(request)
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    if new_session:
        os.setsid()
    if net:
        _join(net)
    _be_named(command)
    os.write(fate, b"%d" % os.getpid())
    os.close(fate)
    _renumber({0: os.open(os.devnull, os.O_RDONLY), **dict(zip(numbers, given))})
    os.environ.clear()
    os.environ.update(env)
    os.chdir(cwd)
    return list(command)


def _tell_end(pid: int, fate: int) -> None:
    """Tell how a child has ended, and keep its pid until that is heard, or nobody listens."""
    end = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert end is not None
    try:
        os.write(fate, b"%d" % (end.si_status if end.si_code == os.CLD_EXITED else -end.si_status))
        os.read(fate, 1)
    finally:
        os.waitpid(pid, 0)


def _join(net: str) -> None:
    """Be in this network namespace, and have what is forked for us be there."""
    global _net
    with open(net, "rb") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "setns", net)
    _net = net


def _be_named(command: Sequence[str]) -> None:
    """Show this in /proc/PID/cmdline, by which processes are found."""
    fields, words = stat_fields("self"), b"".join(os.fsencode(word) + b"\0" for word in command)
    begin, end = int(fields[ARGUMENTS_BEGIN]), int(fields[ARGUMENTS_END])
    assert len(words) <= end - begin
    ctypes.memmove(begin, words.ljust(end - begin, b"\0"), end - begin)


def _renumber(fds: Mapping[int, int]) -> None:
    """Have these descriptors under their keys only."""
    aside = {number: fcntl.fcntl(fd, fcntl.F_DUPFD, max(fds) + 1) for number, fd in fds.items()}
    for fd in fds.values():
        os.close(fd)
    for number, fd in aside.items():
        os.dup2(fd, number)
        os.close(fd)


def _end(returned: list[int]) -> None:
    """End a command that has returned, after its threads and all else that runs at the exit, without taking the modules
    apart: that copies each page that they are on, and is half of what most commands cost."""
    if returned:
        with suppress(OSError, ValueError):  # Python tries again, and says what is wrong
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(returned[0])


def _serve(package: str) -> None:
    if package == COMMANDS:
        returned: list[int] = []
        atexit.register(_end, returned)  # first, so that it runs last
        for module in load(f"{COMMANDS}.main").COMMANDS.values():
            load(f"{COMMANDS}.{module}")
        _fork_daemons()
        sys.argv = _next_start()
        returned.append(load(f"{COMMANDS}.entry").main())
        sys.exit(returned[0])
    load(f"{package}.main")
    sys.argv = _next_start()[3:]
    runpy.run_module(package, run_name="__main__")


if __name__ == "__main__":
    _serve(sys.argv[1])
