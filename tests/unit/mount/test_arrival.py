"""Whether a thread has looked at what has woken it."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from typing import Optional

from fusefs.mount.arrival import LOOK_S, LOOKS_MAX, blocked, pauses, run_ns, with_siblings
from tests.harness import wait_for


def test_who_sleeps_has_looked() -> None:
    assert not list(pauses([1, 2], lambda thread: None)) and not list(pauses([]))


def test_who_wants_to_run_is_waited_for_until_he_has() -> None:
    slept: list[float] = []

    def running_ns(thread: int) -> Optional[int]:
        if thread == 1:
            return 500 if len(slept) < 3 else 501
        return 500 if len(slept) < 7 else None

    for threads, looks in (([1], 3), ([1, 2], 7)):
        slept.clear()
        for pause_s in pauses(threads, running_ns):
            slept.append(pause_s)
        assert slept == [LOOK_S] * looks


def test_nobody_is_waited_for_for_ever() -> None:
    assert len(list(pauses([1], lambda thread: 500))) == LOOKS_MAX


def test_the_other_threads_of_a_process() -> None:
    over = threading.Event()
    other = threading.Thread(target=over.wait)
    other.start()
    try:
        assert with_siblings([threading.get_native_id(), -1]) >= {threading.get_native_id(), other.native_id, -1}
    finally:
        over.set()
        other.join()


def test_threads_of_the_kernel() -> None:
    assert run_ns(threading.get_native_id()), "it runs"
    before = run_ns(threading.get_native_id())
    time.sleep(0.002)
    assert run_ns(threading.get_native_id()) != before
    asleep = subprocess.Popen([sys.executable, "-c", "import time; print(flush=True); time.sleep(60)"], stdout=-1)
    try:
        assert asleep.stdout is not None and asleep.stdout.readline()
        assert wait_for(lambda: run_ns(asleep.pid) is None, 10, "it to sleep")
        assert not blocked(asleep.pid) and not blocked(threading.get_native_id()) and not blocked(-1)
    finally:
        asleep.kill()
        asleep.wait()
        assert asleep.stdout is not None
        asleep.stdout.close()
    assert run_ns(asleep.pid) is None or os.path.exists(f"/proc/{asleep.pid}")
