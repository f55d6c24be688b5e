"""What files may hold, by what programs were told."""

from __future__ import annotations

import random
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Optional

from tests.sim.checkers import Violation, require
from tests.sim.programs.states import States

STEP = 4096  # bytes that are compared at a time


class Contents(States[bytes]):
    """A file that programs change one at a time."""

    def saw(self, mount: int, floor: int, offset: int, length: int, data: bytes, where: str) -> None:
        """A read has returned. One that meets several changes may show a part of each."""
        if self.shown(mount, floor, lambda state: state[offset : offset + length] == data):
            return
        parts = [state[offset : offset + length] for state in self.since(floor)]
        sizes, wrong = [len(part) for part in parts], _strange(data, parts)
        if wrong is not None or not min(sizes) <= len(data) <= max(sizes):
            what = f"{len(data)} bytes at {offset}, of {sizes}; wrong from {wrong} on"
            raise Violation("a file holds what was written", f"{where}: {what}{self.story(floor)}")

    def saw_size(self, mount: int, floor: int, size: int, where: str) -> None:
        if not self.shown(mount, floor, lambda state: len(state) == size):
            sizes = [len(state) for state in self.since(floor)]
            between = min(sizes) <= size <= max(sizes)
            require(between, "a file is as long as it was made", where, size, sizes, self.story(floor))

    def _ordered(self, first: int) -> bool:
        return not self.loose and super()._ordered(first)

    def saw_hole(self, floor: int, start: int, end: int, where: str) -> None:
        """A range was said to be without data."""
        states = self.since(floor)
        if len(states) == 1 and states[0][start:end].strip(b"\0"):
            raise Violation("no data in a hole", f"{where}: [{start}, {end}){self.story(floor)}")


def laid(state: bytes, offset: int, data: bytes) -> bytes:
    """A file after a write."""
    return b"".join((state[:offset].ljust(offset, b"\0"), data, state[offset + len(data) :]))


def cut(state: bytes, size: int) -> bytes:
    """A file that was given a size."""
    return state[:size].ljust(size, b"\0")


def _strange(data: bytes, parts: Sequence[bytes]) -> Optional[int]:
    """Where the first byte is that none of the parts has there."""
    for start in range(0, len(data), STEP):
        some = data[start : start + STEP]
        known = [part[start : start + len(some)] for part in parts]
        for at in () if some in known else range(len(some)):
            if all(part[at : at + 1] != some[at : at + 1] for part in known):
                return start + at
    return None


# --- files that all append to ----------------------------------------------------------------------------------------

HEAD = struct.Struct(">II")  # number and length of a record


@dataclass
class Record:
    """Times are places in the order of all events."""

    mount: int
    data: bytes
    began: int
    where: str
    returned: Optional[int] = None  # without an error
    safe: bool = False  # synced, or seen by another mount
    doubtful: bool = False


class Log:
    """A file of records, which programs append whenever they like."""

    def __init__(self) -> None:
        self.records: list[Record] = []
        self._looks: list[tuple[int, int, Sequence[int], str]] = []  # mount, when it began, records, where
        self._events = 0

    def now(self) -> int:
        self._events += 1
        return self._events

    def begin(self, mount: int, length: int, where: str) -> Record:
        number = len(self.records)
        data = HEAD.pack(number, length) + random.Random(number).randbytes(length)
        self.records.append(Record(mount, data, self.now(), where))
        return self.records[-1]

    def fenced(self, mount: int) -> None:
        for record in self.records:
            record.doubtful |= record.mount == mount and not record.safe

    def saw(self, mount: int, began: int, data: bytes, where: str) -> Sequence[int]:
        """All of it was read; return the numbers of its records."""
        numbers: list[int] = []
        at = 0
        while at < len(data):
            number = HEAD.unpack(data[at : at + HEAD.size].ljust(HEAD.size, b"\xff"))[0]
            whole = number < len(self.records) and data.startswith(self.records[number].data, at)
            require(whole, "records are whole", where, f"at byte {at} of {len(data)}, after {numbers[-5:]}")
            require(number not in numbers, "appended once", where, number, numbers)
            numbers.append(number)
            at += len(self.records[number].data)
            self.records[number].safe |= self.records[number].mount != mount
        self._looks.append((mount, began, numbers, where))
        return numbers

    def check(self, last: Sequence[int]) -> None:
        """This is what has come of it when all is quiet."""
        places = {number: place for place, number in enumerate(last)}
        for number, record in enumerate(self.records):
            needed = record.safe or (record.returned is not None and not record.doubtful)
            require(number in places or not needed, "nothing acknowledged is lost", number, record.where)
        firm = [(record.returned, n) for n, record in enumerate(self.records) if record.returned and n in places]
        firm = [(returned, number) for returned, number in firm if not self.records[number].doubtful]
        for returned, number in firm:
            overtakers = [other for other in last[: places[number]] if self.records[other].began > returned]
            require(not overtakers, "appended in order", number, "is behind", overtakers)
        for _, began, numbers, where in self._looks:
            kept = [number for number in numbers if number in places]
            require(kept == list(last[: len(kept)]), "a log only grows", where, kept, last)
            missing = [number for returned, number in firm if returned < began and number not in numbers]
            require(not missing, "an append is seen when it returns", where, missing, numbers)
