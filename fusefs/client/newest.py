"""Tables of limited size that forget what was put there longest ago. Pure."""

from __future__ import annotations

from collections import OrderedDict
from typing import TypeVar

T = TypeVar("T")


def keep_newest(known: OrderedDict[int, T], ino: int, value: T, most: int) -> None:
    """Remember this as the newest; beyond ``most`` the oldest goes."""
    known[ino] = value
    known.move_to_end(ino)
    if len(known) > most:
        known.popitem(last=False)
