"""For all unit tests."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator

import pytest
from hypothesis import settings

from tests.harness import LONG, seed
from tests.seeded import order_of_tasks

# Properties are not judged by how long an example takes: the machine may be busy
settings.register_profile("unit", deadline=None)
settings.load_profile("unit")


@pytest.fixture(autouse=True)
def _tasks_in_an_order_that_can_be_repeated() -> Iterator[None]:
    """And elections. Else a test on simulated time could fail once and never again."""
    chosen = seed("order of tasks") if LONG or os.environ.get("SEED") else 0
    random.seed(chosen)
    with order_of_tasks(chosen):
        yield
