"""Tables of limited size that forget what was put there longest ago. Pure."""

from __future__ import annotations

from collections import OrderedDict
from typing import TypeVar

K = TypeVar("K")
T = TypeVar("T")


def keep_newest(known: OrderedDict[K, T], key: K, value: T, most: int) -> None:
    """Remember this as the newest; beyond ``most`` the oldest goes."""
    known[key] = value
    known.move_to_end(key)
    if len(known) > most:
        known.popitem(last=False)
