"""Tables of limited size that forget what was put there longest ago. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TypeVar

from node.wire.limits import THREADS_SPARED_MAX

K = TypeVar("K")
T = TypeVar("T")


def keep_newest(known: OrderedDict[K, T], key: K, value: T, most: int) -> None:
    """Remember this as the newest; beyond ``most`` the oldest goes."""
    known[key] = value
    known.move_to_end(key)
    if len(known) > most:
        known.popitem(last=False)


def forget_thread(known: dict[int, T], ended: Callable[[int], bool]) -> None:
    """Make room in a table by thread. The oldest that has ``ended`` goes: by age alone the short programs of a build
    would push out who merely waits."""
    for _ in range(THREADS_SPARED_MAX):
        if ended(oldest := next(iter(known))):
            break
        known[oldest] = known.pop(oldest)
    del known[next(iter(known))]
