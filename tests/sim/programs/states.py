"""What programs may be shown of something that they change one at a time. Mounts are numbers here.

A mount is *sound* while it knows of every fence against it. What it does otherwise, and what it had done before without
a sync and unseen by others, may be lost: as a suffix.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, Optional, TypeVar

from tests.sim.checkers import require

T = TypeVar("T")

NOBODY = -1


class States(Generic[T]):
    """All that it has been, in order."""

    def __init__(self, first: T, maker: int) -> None:
        self.states = [first]
        self.floor = 0  # what begins now sees no state before this one
        self.unsure = False  # which state the next change would be made to
        self.spoiled = False  # a change has failed, and may be made at any time, or a part of it
        self.early = False  # the change under way is shown by its own mount sooner than by others: of a mapped page
        self.loose = False  # one of the exceptions holds: what a fence takes need not be a suffix
        self.unknown = False  # nothing can be said of it until it is ``decided``
        self._kept = 0  # the last change that waits for a close; 0: none
        self._stories = ["made"]
        self._makers = [maker]
        self._known_from = 0  # who began to look before may have been shown what was unknown
        self._safe = 0  # no fence takes this one back
        self._arrived: Optional[int] = None  # the state that the service has; None: none, for a reason
        self._overtaken = False  # that reason is a refusal, and what the service has is of no moment
        self._refusals = 0  # as counted when it had the last one
        self._keeping = {maker}  # mounts that were not fenced since their last change
        self._changing: Optional[tuple[int, Callable[[T], T]]] = None

    # --- changes ------------------------------------------------------------------------------------------------

    def begin(self, mount: int, change: Callable[[T], T], story: str) -> int:
        """A change begins; return the number of its state."""
        self._changing = mount, change
        self._keeping.add(mount)
        return self._add(mount, change(self.states[-1]), story)

    def _add(self, mount: int, state: T, story: str) -> int:
        self.states.append(state)
        self._stories.append(story)
        self._makers.append(mount)
        return len(self.states) - 1

    def made(self, number: int) -> None:
        """It has returned on a mount that was sound all the time."""
        self._changing = None
        if not self.unsure:
            self.floor = max(self.floor, number)
            if self._makers[number - 1] != self._makers[number]:
                self._secure(number - 1)

    def kept(self, number: int) -> None:
        """It has returned, but only its own mount has to show it before it is ``closed``."""
        self._changing, self._kept = None, number

    def closed(self) -> None:
        """What was ``kept`` counts from now on."""
        number, self._kept = self._kept, 0
        if number and not self.unsure and not self.spoiled:
            self.floor = max(self.floor, number)

    def unclosed(self, mount: int) -> None:
        """No close has succeeded: what was ``kept`` may arrive at any time."""
        if self._kept:
            self.failed(mount, ended=False)

    def failed(self, mount: int, *, ended: bool) -> None:
        """It has failed, or its mount was not sound. ``ended``: it will not be made later."""
        self.spoiled |= not ended
        self.fenced(mount)
        if not ended:  # that was no fence
            self._keeping.add(mount)
        self._changing = self._changing if self.spoiled else None

    @property
    def returned(self) -> int:
        """The last state but that of a change which is under way."""
        return len(self.states) - 1 - (self._changing is not None)

    @property
    def followed(self) -> bool:
        """Whether it is known which state the service has."""
        return self._arrived is not None and not self.spoiled

    def synced(self, mount: int, number: int) -> bool:
        """A sound mount was told that this is durable. Return whether that could be judged."""
        if self._makers[number] != mount:
            return False
        at = None if self.spoiled else self._arrived
        there = at is None or at >= number or self.states[at] in self.states[number:]
        require(there, "what is synced is durable", f"state {at} of {number}", self.story(at or 0))
        self._secure(number)
        return at is not None

    def arrived(self, state: T, refusals: int, where: str) -> None:
        """An entry of the log has left this, and a crash of all mounts would. ``refusals``: of puts and commits so far;
        what was done later may overtake such."""
        first, self._arrived = self._arrived, None
        self._overtaken = refusals != self._refusals and state not in self.states
        if self.unsure or self.spoiled:
            return
        if state == self.states[-1]:
            self._arrived = self.states.index(state, self._safe if first is None else first)
            if self._changing is None and self._arrived == len(self.states) - 1:
                self._refusals = refusals
        elif first is not None and refusals == self._refusals and self._ordered(first):
            require(state in self.states[first:], "each entry leaves a moment", where, self.story(first))
            self._arrived = self.states.index(state, first)

    def _ordered(self, first: int) -> bool:
        """Whether the changes after a state have to arrive one after the other."""
        return len(set(self._makers[first + 1 :])) == 1

    def _secure(self, number: int) -> None:
        self._safe = max(self._safe, number)
        self.floor = max(self.floor, number)

    @property
    def _exposed(self) -> set[int]:
        """The mounts that have made what may still be lost."""
        return set(self._makers[self._safe + 1 :])

    def fenced(self, mount: int) -> None:
        """What this mount has changed may be lost; what another one is changing now is then made to what is left."""
        self._keeping.discard(mount)
        if self._makers[self._kept] == mount:
            self._kept = 0
        if mount not in self._exposed:
            return
        self.floor, self.unsure, self._arrived = self._safe, True, None
        self.loose |= self._overtaken
        if self._changing is not None and self.spoiled:  # it may be made to whatever is left, again and again
            self.unknown = True
        elif self._changing is not None and self._changing[0] != mount:
            other, change = self._changing
            for number in range(self._safe, len(self.states) - 1):
                self._add(other, change(self.states[number]), f"or the same of state {number}")

    # --- looks --------------------------------------------------------------------------------------------------

    def since(self, floor: int) -> list[T]:
        """The states that may be shown to who began to look at ``floor``; none where that cannot be said."""
        if self.unknown or floor < self._known_from or (self.loose and (self.unsure or self.spoiled)):
            return []
        return self.states[min(floor, self.floor) :]

    def shown(self, mount: int, floor: int, fits: Callable[[T], bool]) -> bool:
        """A sound mount has shown something. Return whether that fits one of these states, or cannot be judged."""
        states = self.since(floor)
        first = len(self.states) - len(states)
        number = next((number for number, state in enumerate(states, first) if fits(state)), None)
        if number is None:
            return not states
        if not self.spoiled and not ((self.unsure or self.early or self._kept) and self._makers[number] == mount):
            self.floor = max(self.floor, number)
            if self._makers[number] != mount and self._recalls(fits, number):
                self._secure(number)
        return True

    def _recalls(self, fits: Callable[[T], bool], number: int) -> bool:
        """Whether a look by another mount has had this state brought."""
        return True

    def found(self, mount: int, state: T, where: str) -> None:
        """A sound mount has read all of it while nobody changed it: it is as it was at some moment, and goes on so."""
        states = self.since(self.floor)
        require(not states or state in states, "what is lost is a suffix", where, self.story(self.floor))
        if self.unsure:
            own = mount in self._exposed & self._keeping  # it may show what it has not brought
            self.floor = self._add(mount if own else NOBODY, state, f"{where}: found")
            self._safe = self._safe if own else self.floor
            self.unsure = False
        elif mount not in self._exposed:
            self._safe = self.floor = len(self.states) - 1

    def decided(self, state: T, where: str) -> None:
        """It was read when no more must come of a change that has failed, or of bytes that were given up."""
        self.floor = self._add(self._makers[-1], state, f"{where}: this has come of it")
        self._known_from = self.floor if self.unknown else self._known_from
        self.spoiled = self.unknown = False
        self._changing = None

    def story(self, floor: int) -> str:
        """The changes around a floor, for a person."""
        floor = min(floor, self.floor)
        first = max(floor - 8, 0)
        told = enumerate(self._stories[first : first + 60], first)
        return "".join([f"\n{'>' if at == floor else ' '}{at} {story}" for at, story in told])
