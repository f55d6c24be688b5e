"""Start the servers of one directory and wait until the cluster serves; then watch them until they are to stop."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import signal
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterator
from pathlib import Path

import trio

from fusefs.cli.layout import Layout, can_do_without
from fusefs.cli.notifications import Notifications
from fusefs.cli.output import Failure, Output, Progress
from fusefs.cli.processes import Child, process_named, start
from fusefs.cli.query import Answers, ask_all
from fusefs.mount.launch import MountRequest, check_answer, spawn
from metadata.api import StatusReply
from node.host.cluster import ClusterConfig, split_address
from node.host.daemon import handling, stop_signals
from node.host.disk import FULL, PASSING
from node.host.exitcodes import Exit
from node.host.libc import pidfd_open
from node.host.paths import replace_file
from node.rpc.names import bound_sockets
from node.rpc.security import CurveKeys

READY_S = 60.0  # without any sign of progress
JOIN_S = 10.0
ASK_EVERY_S = 0.1
ASK_S = 1.0
ROUND_S_MAX = 5 * ASK_S  # in a round of asking that takes longer this command has stood still
ROOM_BYTES = 1 << 20  # with less a member cannot begin a log, nor write that down


def check_not_running(layout: Layout, names: list[str]) -> None:
    """Raise Failure when one of these servers lives: then it is not for us to start it again."""
    living = {name: pid for name, pid in layout.living().items() if name in names}
    if living:
        who = ", ".join(f"{name} is {process_named(pid)}" for name, pid in living.items())
        dead = [name for name in names if name not in living]
        hint = f"start the rest: {layout.start_command(dead[0])}" if dead else f"stop it with: {layout.down_command}"
        hint += f", and likewise {', '.join(dead[1:])}" if dead[1:] else ""
        raise Failure(f"{layout.directory} is up already ({who}); {hint}")


def look_at(directory: Path) -> str:
    """Say where the reason is to be found that a cluster does not serve: not in a log that had no room for it."""
    return _full_disk(directory) or f"see {directory / 'log'}"


def _full_disk(directory: Path) -> str:
    """Say that its disk is full; "" where it is not, or the directory is gone."""
    with contextlib.suppress(OSError):
        if shutil.disk_usage(directory).free < ROOM_BYTES:
            return f"the disk of {directory} is full"
    return ""


def check_ports(config: ClusterConfig, names: list[str]) -> None:
    """Raise Failure naming the first tcp address that another program has."""
    listening = [(member.name, member.address) for member in config.members]
    listening += [(member.name, member.peer_address) for member in config.members]
    listening += [(server.name, server.address) for server in config.servers]
    for name, address in listening:
        if name in names and address.startswith("tcp://"):
            _check_port(name, address.removeprefix("tcp://"))


def _check_port(name: str, address: str) -> None:
    try:
        for sock in bound_sockets(*split_address(address)):
            sock.close()
    except (socket.gaierror, UnicodeError):
        raise Failure(f"{name}: cannot listen on {address}: its host name is not known") from None
    except OSError as error:
        hint = "end the program that has it, or " if error.errno == errno.EADDRINUSE else ""
        raise Failure(f"{name}: cannot listen on {address}: {error.strerror}; "
                      f"{hint}change the address in cluster.toml") from None


class _Patience:
    """``READY_S`` of waiting in rounds. To be suspended, as by Ctrl-Z, is not to wait: nothing is heard meanwhile."""

    def __init__(self) -> None:
        self._left_s, self._asked_s = READY_S, trio.current_time()

    def is_over(self) -> bool:
        """To be asked in each round."""
        before_s, self._asked_s = self._asked_s, trio.current_time()
        self._left_s -= min(self._asked_s - before_s, ROUND_S_MAX)
        return self._left_s < 0


class Cluster:
    """The servers that this command starts, and what it knows of them."""

    def __init__(self, layout: Layout, config: ClusterConfig, keys: CurveKeys | None) -> None:
        self._layout = layout
        self._config = config
        self._keys = keys
        self.children: dict[int, Child] = {}
        self.replicas = config.replicas  # as the volume has it, once a leader has said so
        self.refused: dict[str, str] = {}  # servers whose data are not fit to be served, and why; the others go on
        self._empty = {entry.name for entry in config.servers if not any(layout.segments(entry.name))}
        self.wiped: list[str] = []  # chunk servers that were started empty, and that the leader has known with a store

    async def start(self, names: list[str]) -> None:
        """Start these servers and return when each has said that it serves, or is one of ``refused``. On failure all of
        them are stopped."""
        try:
            # Closed before they are waited for: a server blocks while the socket is full, which a dozen words make it
            with contextlib.closing(Notifications()) as notifications, Progress("starting") as progress:
                for name in names:
                    self._begin(name, notifications.address)
                await self._until_ready(notifications, progress)
        except BaseException:
            self.stop_started()
            raise

    def _begin(self, name: str, notify_address: str) -> None:
        try:
            child = start(self._layout, name, notify_address)
        except OSError as error:
            if error.errno not in FULL:
                raise
            raise Failure(f"{name} cannot be started: the disk of {self._layout.directory} is full") from None
        self.children[child.process.pid] = child

    async def _until_ready(self, notifications: Notifications, progress: Progress) -> None:
        patience = _Patience()
        async with self._failing_if_one_ends():
            while waiting := [child for child in self.children.values() if not child.ready]:
                progress.update("waiting for " + ", ".join(_with_status(child) for child in waiting))
                if patience.is_over() and time.monotonic() > max(child.extended_until for child in waiting):
                    child = waiting[0]
                    raise Failure(f"{child.name} has not become ready; its log is {child.log}", Exit.FAILED)
                with trio.move_on_after(ASK_S):  # who is waited for may be refused meanwhile
                    await notifications.receive(self.children)
                    patience = _Patience()

    @contextlib.asynccontextmanager
    async def _failing_if_one_ends(self) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            for child in self.children.values():
                nursery.start_soon(self._until_ended, child)
            yield
            nursery.cancel_scope.cancel()

    async def _until_ended(self, child: Child) -> None:
        """Wait for the end of a server and raise Failure. But where a whole cluster is started, one that refuses its
        data is left out if the others can do without it."""
        code = await _wait_ended(child)
        said = child.last_words().removeprefix("fusefs-meta: ").removeprefix("fusefs-chunk: ")
        why = f"{child.name}: {said if said and code > 0 else _how_ended(code)} (log: {child.log})"
        if full := _full_disk(self._layout.directory):  # then its last words may not have reached the log
            why += f"; {full}"
        whole = len(self.children) + len(self.refused) == len(self._config.processes)
        if code != Exit.INTEGRITY or not whole or not await self._can_do_without(child.name):
            raise Failure(why, code if code > 0 else Exit.FAILED)
        self.refused[child.name] = why
        del self.children[child.process.pid]
        self._layout.pid(child.name).unlink(missing_ok=True)

    async def _can_do_without(self, name: str) -> bool:
        """cluster.toml does not say who votes: where too few of its members are left, they may elect a leader still."""
        members, gone = {member.name for member in self._config.members}, {*self.refused, name}
        if name not in members:
            return can_do_without(self._config, gone - members)
        if can_do_without(self._config, gone):
            return True
        with trio.move_on_after(JOIN_S):
            while members - gone:
                answers = await ask_all(self._config, self._keys, ASK_S)
                if answers.leader is not None or _only_learners(answers, gone):
                    return answers.leader is not None
                await trio.sleep(ASK_EVERY_S)
        return False

    async def wait_serving(self, *, whole: bool) -> None:
        """Return when a leader is elected and, with ``whole``, every configured chunk server is registered."""
        patience = _Patience()
        with Progress("waiting for a leader") as progress:
            async with self._failing_if_one_ends():
                while missing := self._missing(await ask_all(self._config, self._keys, ASK_S), whole):
                    progress.update(f"waiting for {missing}")
                    if patience.is_over():
                        why = "; ".join([*self.refused.values(), look_at(self._layout.directory)])
                        raise Failure(f"still waiting for {missing} after {READY_S:g}s; {why}", Exit.UNREACHABLE)
                    await trio.sleep(ASK_EVERY_S)

    async def wait_joined(self, name: str) -> None:
        """Return when the leader knows that server ``name`` lives, or when there is no leader yet to know it.

        The first of several hosts to start cannot wait for the others: a member that is ready has done its part.
        """
        with trio.move_on_after(JOIN_S):
            async with self._failing_if_one_ends():
                while True:
                    if self._joined(name, await ask_all(self._config, self._keys, ASK_S)):
                        break
                    await trio.sleep(ASK_EVERY_S)

    async def mount(self, path: str) -> int:
        """Start a mount; return its pid when it serves. It is ended with the servers: ``down`` cannot find it while
        Python loads there."""
        request = MountRequest(self._layout.config_path, path)
        process, pipe = spawn(request)
        with pipe:
            try:
                async with self._failing_if_one_ends():
                    await trio.lowlevel.wait_readable(pipe)
            except BaseException:
                process.terminate()
                process.wait()
                raise
            check_answer(request, process, pipe.read())
        return process.pid

    def _joined(self, name: str, answers: Answers) -> bool:
        if answers.leader is None or all(name != server.name for server in self._config.servers):
            return True
        self._note_wiped(answers.leader)
        return any(record.alive and record.name == name for record in answers.leader.servers)

    def _missing(self, answers: Answers, whole: bool) -> str:
        """Name what the cluster lacks to serve, "" when nothing."""
        if answers.refusal is not None:
            raise answers.refusal
        leader = answers.leader
        if leader is None:
            if self.refused and _only_learners(answers, self.refused):
                raise Failure("; ".join([*self.refused.values(), "no member with a vote is left"]), Exit.INTEGRITY)
            return "a leader"
        self.replicas = leader.replicas or self.replicas
        self._note_wiped(leader)
        registered = {record.name for record in leader.servers if record.alive} | self.refused.keys()
        wanted = [server.name for server in self._config.servers if server.name not in registered]
        return ", ".join(wanted) if whole else ""

    def _note_wiped(self, leader: StatusReply) -> None:
        stores = Counter([record.name for record in leader.servers if record.note != "drained"])
        started = [child.name for child in self.children.values()]
        self.wiped = [name for name in started if name in self._empty and stores[name] > 1]

    def stop_started(self) -> None:
        """End what was started here, waiting for each: the start has failed."""
        for child in self.children.values():
            child.process.terminate()
            child.process.send_signal(signal.SIGCONT)  # one that was suspended would never end
        for child in self.children.values():
            child.process.wait()
            if other := self._layout.holder(child.name):  # another command has started it at the same moment
                replace_file(self._layout.pid(child.name), f"{other}\n".encode())
            else:
                self._layout.pid(child.name).unlink(missing_ok=True)

    @property
    def failed(self) -> bool:
        """Whether any server ended otherwise than in order."""
        return any(child.process.poll() for child in self.children.values())

    async def watch(self, output: Output) -> None:
        """Report each server that ends; return when none is left."""
        async with trio.open_nursery() as nursery:
            for child in self.children.values():
                nursery.start_soon(self._report_end, child, output)

    async def _report_end(self, child: Child, output: Output) -> None:
        code = await _wait_ended(child)
        if code:
            output.warning(f"{child.name} {_how_ended(code)}; see {child.log}; start it again: "
                           f"{self._layout.start_command(child.name)}")


def _only_learners(answers: Answers, gone: Collection[str]) -> bool:
    """Whether all other members say that they have no vote. One that still applies its log may find it there."""
    said = [one.status if isinstance(one, StatusReply) else None for name, one in answers.members.items()
            if name not in gone]
    return all(own and own.role == "learner" and own.applied >= own.commit for own in said)


def _how_ended(code: int) -> str:
    if code == -signal.SIGBUS:
        return "was killed by SIGBUS, as when the disk does not read a page of its database"
    if not code:
        return "was told to stop"
    return f"was killed by signal {-code}" if code < 0 else f"ended with exit code {code}"


async def wait_gone(pid: int) -> None:
    """Return when a process has ended, whoever has started it. OSError where there is none."""
    while True:
        try:
            pidfd = pidfd_open(pid)
            break
        except OSError as error:
            if error.errno not in PASSING:
                raise
        await trio.sleep(ASK_EVERY_S)
    try:
        await trio.lowlevel.wait_readable(pidfd)
    finally:
        os.close(pidfd)


async def _wait_ended(child: Child) -> int:
    await trio.lowlevel.wait_readable(child.pidfd)
    return child.process.wait()


def _with_status(child: Child) -> str:
    return f"{child.name} ({child.status})" if child.status else child.name


@contextlib.contextmanager
def asked_to_stop() -> Iterator[trio.Event]:
    """Yield an event that SIGTERM and SIGHUP set, instead of ending us. They come in numbers where timeout(1), make(1)
    or a shell passes them on, and one that ended us while we stop would leave the servers behind. Tasks may wait for it
    only while ``listening``. SIGUSR1 is ignored: sent to a whole unit, it asks the others for their statistics."""
    asked = trio.Event()
    with (
        handling([number for number in stop_signals() if number != signal.SIGINT], lambda *_: asked.set()),
        handling([signal.SIGUSR1], signal.SIG_IGN),  # which those inherit who are started, and still load Python
    ):
        yield asked


@contextlib.asynccontextmanager
async def listening(asked: trio.Event) -> AsyncIterator[None]:
    """Meanwhile the signals set ``asked`` from a task, and so does Ctrl-C."""

    async def listen() -> None:
        async for _ in signals:
            asked.set()

    with trio.open_signal_receiver(*stop_signals()) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listen)
            yield
            nursery.cancel_scope.cancel()
