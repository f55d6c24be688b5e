"""Directories in the order in which they were listed: who lists a tree and then reads it keeps to that order."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Optional

from fusefs.client.newest import keep_newest

DIRECTORIES_MAX = 16_384


class Tour:
    """What was listed after what, and how far files were fetched ahead along it. Guesses, never an answer."""

    def __init__(self) -> None:
        self._after: OrderedDict[int, int] = OrderedDict()  # directory -> the one that was listed next
        self._last = 0  # that was listed
        self._ahead: OrderedDict[int, int] = OrderedDict()  # fetched and not entered, in this order -> files
        self._frontier: Optional[int] = None  # where to go on

    def __len__(self) -> int:
        return len(self._after)

    def listed(self, directory: int) -> None:
        """A page of this directory was read."""
        if directory == self._last:
            return
        self._after.pop(directory, None)  # what followed it when it was listed before
        if self._last:
            keep_newest(self._after, self._last, directory, DIRECTORIES_MAX)
        self._last = directory

    def entered(self, directory: int) -> None:
        """The first file of a directory is read. If it was fetched ahead, what lies before it is not waited for any
        more; otherwise nothing is."""
        if directory not in self._ahead:
            self._ahead.clear()
            self._frontier = directory
            return
        while self._ahead.popitem(last=False)[0] != directory:
            pass

    @property
    def files(self) -> int:
        """How many were fetched in directories that nobody has entered yet."""
        return sum(self._ahead.values())

    def beyond(self, onward: Callable[[int], Iterator[int]]) -> Iterator[int]:
        """The directories that come next, each once; ``fetched`` says where to go on. ``onward`` says what is likely to
        be listed after the one that was listed last."""
        at = self._frontier
        for _ in range(len(self._after) + 1):
            if at is None:
                return
            if at not in self._after:
                yield from onward(at)
                return
            at = self._after[at]
            yield at

    def fetched(self, directory: int, files: int) -> None:
        """So many files of it were fetched; those of all before it were, or need not be."""
        self._frontier = directory
        if files:
            self._ahead[directory] = files
