"""Runs of trio that a seed repeats."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, TypeVar
from unittest import mock

import trio
import trio.testing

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
