"""Questions that changes have overtaken go first. Pure.

An answer needs a moment in which nothing that it speaks of is another session's alone, or being recalled. While a
question waits for some of its inodes, others are changed and have to be waited for in turn: among enough busy files,
as those of a listing, that moment would never come. So while a question waits for the second time, changes of its
inodes are not begun and nobody gets them exclusively, as at a fair lock of readers and writers. What is under way ends,
and the question is answered.

A change gives way once, to the oldest such question: those about different files of one directory may overlap for ever.

It may wait for a mount that is stopped. Those who change its other inodes wait for that for ``HOLD_S`` only.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable
from dataclasses import dataclass, field

HOLD_S = 1.0  # since the question was looked at last

Fire = Callable[[], None]


@dataclass(slots=True)
class _Question:
    inos: set[int] = field(default_factory=set)
    until_s: float = 0.0
    behind: list[Fire] = field(default_factory=list)


class Precedence:
    """The questions that have it. ``lapse`` has to be called often."""

    def __init__(self) -> None:
        self._questions: dict[Hashable, _Question] = {}
        self.count = 0

    def __bool__(self) -> bool:
        return bool(self._questions)

    def clear(self) -> None:
        """Forget all; those who wait are not told."""
        self._questions.clear()

    def give(self, question: Hashable, inos: Iterable[int], now_s: float) -> None:
        """A question about these has to wait once more."""
        self.count += question not in self._questions
        known = self._questions.setdefault(question, _Question())
        known.inos.update(inos)
        known.until_s = now_s + HOLD_S

    def _about(self, inos: Collection[int]) -> _Question | None:
        return next((one for one in self._questions.values() if not one.inos.isdisjoint(inos)), None)

    def covers(self, inos: Collection[int]) -> bool:
        """Whether a question about one of these goes first."""
        return self._about(inos) is not None

    def wait(self, inos: Collection[int], fire: Fire) -> None:
        """Call ``fire`` when one such has ended."""
        question = self._about(inos)
        assert question is not None
        question.behind.append(fire)

    def end(self, question: Hashable) -> list[Fire]:
        """A question is answered now. Return those who have waited for it, to be called when it has its leases."""
        known = self._questions.pop(question, None)
        return [] if known is None else known.behind

    def lapse(self, now_s: float) -> None:
        """End those that wait for too long, or have failed."""
        for question in [question for question, known in self._questions.items() if now_s >= known.until_s]:
            for fire in self.end(question):
                fire()
