"""Run ``fusefs`` commands without loading Python and its libraries for each, which takes longer than most of them run.

A process that has loaded all commands forks one for each call. That runs ``main`` as the executable does, with the
caller's environment and directory, and ends as it would; servers and mounts that it starts begin as they always do.
"""

from __future__ import annotations

import atexit
import json
import os
import selectors
import signal
import socket
import subprocess
import sys
import threading
import time

from node.host.loading import load

REQUEST_BYTES_MAX = 1 << 17

_lock = threading.Lock()
_lines: dict[int, socket.socket] = {}  # to the process that forks, by the pid of who has started it


def run(command: list[str], timeout_s: float) -> subprocess.CompletedProcess[str]:
    """As ``subprocess.run`` without input and with its output captured: returns when the command has ended and nobody
    holds its output any more; after ``timeout_s`` kills it and raises TimeoutExpired."""
    pipes = [os.pipe() for _ in ("stdout", "stderr", "pid and exit code")]
    said = {reading: bytearray() for reading, _ in pipes}
    stdout, stderr, fate = said.values()
    try:
        try:
            request = json.dumps([command, dict(os.environ), os.getcwd()]).encode()
            assert len(request) <= REQUEST_BYTES_MAX
            socket.send_fds(_line(), [request], [writing for _, writing in pipes])
        finally:
            for _, writing in pipes:
                os.close(writing)
        if not _read_all(said, timeout_s):
            raise subprocess.TimeoutExpired(command, timeout_s, bytes(stdout), bytes(stderr))
    finally:
        if len(fate.split()) == 1:  # begun, and not ended
            os.kill(int(fate), signal.SIGKILL)
        for reading in said:
            os.close(reading)
    _, code = map(int, fate.split())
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


def _line() -> socket.socket:
    with _lock:
        if os.getpid() not in _lines:
            ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            with theirs:
                forking = subprocess.Popen(
                    [sys.executable, "-P", __file__], stdin=theirs.fileno(), stdout=subprocess.DEVNULL, cwd="/"
                )
            atexit.register(lambda: (ours.shutdown(socket.SHUT_RDWR), ours.close(), forking.wait()))
            _lines[os.getpid()] = ours
        return _lines[os.getpid()]


def _next_command() -> list[str]:
    """Fork for each request, until who has started us has gone. Returns in the process that is to run a command."""
    with socket.socket(fileno=os.dup(0)) as line:
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        while True:
            request, fds, _, _ = socket.recv_fds(line, REQUEST_BYTES_MAX, 3)
            if not request:
                sys.exit()
            if not os.fork():
                break
            for fd in fds:
                os.close(fd)
    stdout, stderr, fate = fds
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if pid := os.fork():  # this one stays to tell how it has ended
        try:
            os.write(fate, b"%d " % pid)
            os.write(fate, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        finally:
            os._exit(0)
    nothing = os.open(os.devnull, os.O_RDONLY)
    for number, fd in enumerate((nothing, stdout, stderr)):
        os.dup2(fd, number)
    for fd in (nothing, *fds):
        os.close(fd)
    command, environment, directory = json.loads(request)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(directory)
    return list(command)


if __name__ == "__main__":
    for module in load("fusefs.cli.main").COMMANDS.values():
        load(f"fusefs.cli.{module}")
    sys.argv = _next_command()
    sys.exit(load("fusefs.cli.entry").main())
