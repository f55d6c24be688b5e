"""Runs of trio that a seed repeats."""

from __future__ import annotations

import math
import os
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Optional, TypeVar
from unittest import mock

import trio
import trio.testing

from tests import harness

EACH_S = float(os.environ.get("EACH_S") or math.inf)  # for a search through schedules, by the wall clock

T = TypeVar("T")


def order_of_tasks(seed: int) -> AbstractContextManager[Any]:
    """Within this, trio shuffles the tasks that are ready as follows from the seed."""
    return mock.patch.multiple("trio._core._run", _ALLOW_DETERMINISTIC_SCHEDULING=True, _r=random.Random(seed))


def run_seeded(seed: int, main: Callable[..., Awaitable[T]], *arguments: Any) -> T:
    """Run on simulated time, with the order of tasks following from the seed."""
    with order_of_tasks(seed):
        return trio.run(main, *arguments, clock=trio.testing.MockClock(autojump_threshold=0))


@contextmanager
def replayable(seed: int) -> Iterator[None]:
    """Where one schedule of many fails, print the seed that plays it first."""
    try:
        yield
    except BaseException:
        print(f"this schedule alone: SEED={seed}")
        raise


def seeds(first: int, count: int) -> Iterator[int]:
    """So many from the first on, but no more once EACH_S is over, which is printed: all searches of the long mode
    together take many hours, and a little of each finds more than the whole of the first."""
    until_s = time.monotonic() + EACH_S
    for played in range(count):
        if played and time.monotonic() > until_s:
            print(f"EACH_S is over after {played} of {count} schedules")
            return
        yield first + played


def play_schedules(name: str, schedules: int, play: Callable[[int], Optional[Mapping[str, int]]]) -> Counter[str]:
    """Play so many, each ``replayable``; print and return the sum of what they count. A short run is to notice changes,
    not to search: it plays the same ones each time."""
    base = harness.seed(name) if harness.LONG or os.environ.get("SEED") else 0
    counts: Counter[str] = Counter()
    for number in seeds(base, schedules):
        with replayable(number):
            counts.update(play(number))
    print(dict(counts))
    return counts
