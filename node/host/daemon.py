"""The life of a process: start, serve, stop in order. Signals, exit codes and the last line on stderr are decided here.

The first signal (``stop_signals``) asks for an orderly stop: ``main`` sees ``stopping``, flushes and returns. When
that takes too long, or at a SIGINT after the first signal, ``main`` is cancelled; one more SIGINT ends the process on
the spot. The others count only as the first: a shell and the kernel both send SIGHUP when a terminal is closed, and who
starts a command again that was interrupted while it had us stop still wants everything flushed.
"""

from __future__ import annotations

import atexit
import gc
import logging
import os
import resource
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from node.host import notify
from node.host.exitcodes import Exit, describe, exit_code
from node.host.paths import is_in_place
from node.host.streams import drop_unwritable
from node.wire.errors import FatalDiskError
from node.wire.limits import STOP_FLUSH_S

log = logging.getLogger(__name__)

GC_ALLOCATIONS = 5000  # net, between collections: what a request needs is freed without one


class Lifecycle:
    """What ``main`` knows of the life of its process."""

    def __init__(self) -> None:
        self.stopping = trio.Event()
        self.served = False  # ready() was called
        self.ending = False  # it serves no more, and what it cannot finish is said in one line
        self.patient_until = 0.0  # a stop is not cut short before

    async def wait_stop(self) -> None:
        """Wait until the process is asked to stop; then flush and return from main."""
        await self.stopping.wait()

    def request_stop(self, reason: str) -> None:
        """Ask for an orderly stop, as a signal does."""
        if not self.stopping.is_set():
            log.info("stopping: %s", reason)
            notify.stopping()
            self.stopping.set()

    def gets_on(self, for_s: float) -> None:
        """The flush is slow but not stuck: neither we nor the service manager cut it short for so long."""
        self.patient_until = trio.current_time() + for_s
        notify.extend(2 * for_s)  # we give up first, and say what is lost

    def ready(self, status: str = "") -> None:
        """The process serves: tell the service manager, and take what was loaded so far out of the collector's way."""
        assert not self.served, "ready twice"
        self.served = True
        gc.collect()
        gc.freeze()
        gc.set_threshold(GC_ALLOCATIONS, 10, 10)
        notify.ready(status)

    @contextmanager
    def needing(self, directory: Path) -> Iterator[None]:
        """What fails once this directory is away has failed for that, unless it is a bug: one line says so."""
        first = directory.stat()
        try:
            yield
        except Exception as error:
            if describe(error) is None or is_in_place(directory, first):
                raise
            self.ending = True
            raise FatalDiskError(f"{directory} was removed, moved or covered while this process used it") from error


Main = Callable[[Lifecycle], Awaitable[None]]


def stop_signals() -> list[signal.Signals]:
    """What asks a process to stop: SIGHUP too, as its terminal was closed then, unless nohup(1) has it ignored."""
    closed = [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]
    return [signal.SIGTERM, signal.SIGINT, *closed]


@contextmanager
def handling(
    numbers: Sequence[signal.Signals], handler: Callable[[int, object], None] | signal.Handlers
) -> Iterator[None]:
    """Meanwhile these signals go to ``handler``; afterwards where they went before."""
    before = [signal.signal(number, handler) for number in numbers]
    try:
        yield
    finally:
        for number, former in zip(numbers, before):
            signal.signal(number, former)


def run_daemon(name: str, main: Main, *, flush_timeout_s: float = STOP_FLUSH_S) -> int:
    """Run ``main`` to its end and return the exit code.

    0 only when main returned by itself. An expected failure of the start is one line on stderr; anything else, and
    whatever ends a process that serves, is a traceback in the log (but what makes it unfit to serve ever again is one
    line too). Refuses to run with assertions off.
    """
    if not __debug__:
        sys.stderr.write(f"{name}: does not run with assertions off (python -O, PYTHONOPTIMIZE)\n")
        return Exit.USAGE
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # shells give 1024, which connections use up
    atexit.register(drop_unwritable)
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # it is answered only while serving, and would end a start or a flush
    life = Lifecycle()
    try:
        finished = trio.run(_supervise, main, life, flush_timeout_s)
    except KeyboardInterrupt:  # before the signals were ours
        return Exit.FAILED
    except Exception as error:
        return _report(name, error, served=life.served and not life.ending)
    if not finished:
        sys.stderr.write(f"{name}: stopped before everything was flushed\n")
        return Exit.FAILED
    return Exit.OK


async def describe_when_asked(
    describe: Callable[[], Mapping[str, object]], *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """At each SIGUSR1, write what ``describe`` returns into the log. Runs until cancelled."""
    with trio.open_signal_receiver(signal.SIGUSR1) as signals:
        task_status.started()
        async for _ in signals:
            log.info("statistics: %s", ", ".join(f"{name} {value}" for name, value in describe().items()))


async def _supervise(main: Main, life: Lifecycle, flush_timeout_s: float) -> bool:
    scope = trio.CancelScope()
    with trio.open_signal_receiver(*stop_signals()) as signals:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, stop_signals())  # whoever started us may have kept them back
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_obey, signals, life, scope)
            nursery.start_soon(_limit, life, scope, flush_timeout_s)
            with scope:
                await main(life)
            nursery.cancel_scope.cancel()
    return not scope.cancelled_caught


async def _obey(signals: AsyncIterator[int], life: Lifecycle, scope: trio.CancelScope) -> None:
    async for number in signals:
        if not life.stopping.is_set():
            life.request_stop(signal.Signals(number).name)
        elif number != signal.SIGINT:
            continue
        elif not scope.cancel_called:
            log.warning("stopping at once: %s again", signal.Signals(number).name)
            scope.cancel()
        else:
            os._exit(Exit.FAILED)


async def _limit(life: Lifecycle, scope: trio.CancelScope, flush_timeout_s: float) -> None:
    await life.stopping.wait()
    await trio.sleep(flush_timeout_s)
    while trio.current_time() < life.patient_until:
        log.info("the flush is slow, but gets on")
        await trio.sleep_until(life.patient_until)
    log.error("could not flush within %g s", flush_timeout_s)
    scope.cancel()


def _report(name: str, error: Exception, *, served: bool) -> int:
    line = describe(error)
    if line is not None:
        notify.status(line)  # of the journal, systemctl shows only what came after the last attempt to start
    if line is None or served and exit_code(error) is not Exit.INTEGRITY:
        log.critical("%s failed", name, exc_info=error)
    else:
        with suppress(OSError):  # the disk of the log is full, say: the exit code still tells
            sys.stderr.write(f"{name}: {line}\n")
    return exit_code(error)
