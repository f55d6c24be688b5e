"""Workloads in which several mounts meet: one program on each, all in one directory. The outcome is checked."""

from __future__ import annotations

import fcntl
import mailbox
import os
import shutil
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import closing, contextmanager, suppress
from multiprocessing import get_context
from pathlib import Path
from typing import NamedTuple

MOUNTS = 3
MAIL = b"Subject: a mail\n\n" + b"a line of it\n" * 100


class Miscounted(Exception):
    """Steps have left no trace, or more than one."""


class Workload(NamedTuple):
    """``step`` is given the directory, its program's number and its own. ``count`` tells how many have left a trace."""

    step: Callable[[Path, int, int], object]
    count: Callable[[Path], int]
    prepare: Callable[[Path, int], object] = lambda top, steps: None


def _names(top: Path) -> int:
    return len(os.listdir(top))


def _create(top: Path, who: int, number: int) -> None:
    (top / f"{who}-{number}").write_bytes(os.urandom(1024))


def _publish(top: Path, who: int, number: int) -> None:
    """As jobs that put their results side by side, each whole or not at all."""
    (top / f"{who}.tmp").write_bytes(os.urandom(1024))
    os.rename(top / f"{who}.tmp", top / f"{who}-{number}")


def _maildir(top: Path, _steps: int = 0) -> mailbox.Maildir:
    return mailbox.Maildir(top / "mail")


def _deliver(top: Path, _who: int, _number: int) -> None:
    _maildir(top).add(MAIL)


def _queue(top: Path, steps: int) -> None:
    for name in ("waiting", "taken"):
        (top / name).mkdir()
    for job in range(MOUNTS * steps):
        (top / "waiting" / str(job)).touch()


def _claim(top: Path, who: int, number: int) -> None:
    """All try for the same jobs."""
    for job in range(MOUNTS * number, MOUNTS * (number + 1)):
        with suppress(FileNotFoundError):
            os.rename(top / "waiting" / str(job), top / "taken" / f"{job}-{who}")


def _file(top: Path, _steps: int) -> None:
    (top / "file").touch()


def _append(top: Path, _who: int, _number: int) -> None:
    with open(top / "file", "ab", buffering=0) as box:
        fcntl.lockf(box, fcntl.LOCK_EX)
        box.write(MAIL)
        os.fsync(box.fileno())


def _increment(top: Path, _who: int, _number: int) -> None:
    fd = os.open(top / "file", os.O_RDWR)
    fcntl.flock(fd, fcntl.LOCK_EX)
    os.pwrite(fd, b"%08d" % (int(os.pread(fd, 8, 0) or 0) + 1), 0)
    os.close(fd)


def _sql(top: Path, statement: str) -> list[object]:
    with closing(sqlite3.connect(top / "database", timeout=120)) as database, database:
        return database.execute(statement).fetchall()


def _table(top: Path, steps: int) -> None:
    numbers = f"select 0 union all select number + 1 from up where number + 1 < {MOUNTS * steps}"
    _sql(top, f"create table steps as with recursive up(number) as ({numbers}) select number from up")


def _query(top: Path, who: int, number: int) -> None:
    row = MOUNTS * number + who
    if _sql(top, f"select number from steps where rowid = {row + 1}") != [(row,)]:
        raise Miscounted(f"row {row} is not found")


def _rows(top: Path) -> int:
    return len(_sql(top, "select * from steps"))


WORKLOADS = {
    "create": Workload(_create, _names),
    "publish": Workload(_publish, _names),
    "maildir": Workload(_deliver, lambda top: len(_maildir(top)), _maildir),
    "claim": Workload(_claim, lambda top: _names(top / "taken"), _queue),
    "locked_append": Workload(_append, lambda top: (top / "file").read_bytes().count(MAIL), _file),
    "locked_counter": Workload(_increment, lambda top: int((top / "file").read_bytes()), _file),
    "sqlite": Workload(
        lambda top, who, number: _sql(top, f"insert into steps values ({who}, {number})"),
        _rows,
        lambda top, steps: _sql(top, "create table steps (who, number)"),
    ),
    "sqlite_read": Workload(_query, _rows, _table),
}


def _program(name: str, top: Path, who: int, steps: int) -> None:
    for number in range(steps):
        WORKLOADS[name].step(top, who, number)


@contextmanager
def programs() -> Iterator[Executor]:
    """Processes that are ready to work."""
    with ProcessPoolExecutor(MOUNTS, mp_context=get_context("forkserver")) as pool:
        list(pool.map(_ready, range(MOUNTS)))
        yield pool


def _ready(_who: int) -> None:
    time.sleep(0.5)  # so that each process gets one


def rate(pool: Executor, name: str, mounts: Sequence[Path], steps: int) -> float:
    """Steps a second, of all programs together. Raises Miscounted."""
    tops = [mount / name for mount in mounts]
    tops[0].mkdir()
    WORKLOADS[name].prepare(tops[0], steps)
    start = time.perf_counter()
    for program in [pool.submit(_program, name, top, who, steps) for who, top in enumerate(tops)]:
        program.result()
    took_s = time.perf_counter() - start
    found, made = WORKLOADS[name].count(tops[0]), len(tops) * steps
    shutil.rmtree(tops[0])
    if found != made:
        raise Miscounted(f"{name}: {found} traces of {made} steps")
    return made / took_s
