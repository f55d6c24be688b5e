"""Breadth-first search for a lost block, for the explorers of the rules of collection and of repair."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Optional, TypeVar

from msgspec import Struct


class Value(Struct, frozen=True, order=True, gc=False, cache_hash=True):
    """A state or a part of one. No named tuple, which is slow to replace a field of."""


S = TypeVar("S", bound=Value)


@dataclass(frozen=True)
class Outcome:
    states: int
    complete: bool
    trace: Optional[list[str]]  # how the block was lost, None: it never was


def search(
    first: S, successors: Callable[[S], Iterable[tuple[str, S]]], is_lost: Callable[[S], bool], limit: int
) -> Outcome:
    """Visit all states, at most ``limit``; stop at the first lost block with the shortest way there."""
    came_from: dict[S, Optional[tuple[S, str]]] = {first: None}
    queue = deque([first])
    while queue:
        state = queue.popleft()
        for label, after in successors(state):
            if after in came_from:
                continue
            came_from[after] = (state, label)
            if is_lost(after):
                return Outcome(len(came_from), False, _trace(after, came_from))
            if len(came_from) >= limit:
                return Outcome(len(came_from), False, None)
            queue.append(after)
    return Outcome(len(came_from), True, None)


def _trace(state: S, came_from: dict[S, Optional[tuple[S, str]]]) -> list[str]:
    labels = []
    step = came_from[state]
    while step is not None:
        labels.append(step[1])
        step = came_from[step[0]]
    return labels[::-1]
