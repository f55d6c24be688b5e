"""For the tests of the state machine."""

from __future__ import annotations

import pytest

from tests.unit.state.support import World


@pytest.fixture
def world() -> World:
    return World()
