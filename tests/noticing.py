"""Tests of tests: a rule is taken out, and some schedule has to notice.

That may be one in hundreds, so the search begins where it ended last, which ``noticed.json`` says for each test. Those
seeds go stale as the code changes; that costs time, and nothing else. ``NOTICED=write pytest -k ...`` renews them, in
one process at a time.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

ENDED_LAST = Path(__file__).with_name("noticed.json")

Errors = type[Exception] | tuple[type[Exception], ...]


def leaves(error: BaseException) -> Iterator[BaseException]:
    """The error, or all that are in it where it is a group."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from leaves(inner)
    else:
        yield error


def search(play: Callable[[int], object], seeds: int, by: Errors = AssertionError) -> tuple[int, BaseException]:
    """Play so many seeds until one raises an error of this kind; return both. The test fails where none does, and with
    any other error."""
    test = os.environ["PYTEST_CURRENT_TEST"].removesuffix(" (call)")
    first = json.loads(ENDED_LAST.read_text()).get(test, 0)
    for seed in [(first + step) % seeds for step in range(seeds)]:
        try:
            play(seed)
        except Exception as error:
            found = list(leaves(error))
            if not all(isinstance(leaf, by) for leaf in found):
                raise
            print(f"noticed with seed {seed}, searching from {first}: {str(found[0])[:200]}")
            if seed != first and os.environ.get("NOTICED") == "write":
                ended = json.loads(ENDED_LAST.read_text()) | {test: seed}
                ENDED_LAST.write_text(json.dumps(ended, indent=0, sort_keys=True) + "\n")
            return seed, found[0]
    pytest.fail(f"nothing was noticed in {seeds} schedules")
