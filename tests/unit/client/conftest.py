"""A clock that jumps when nothing runs does not wait for threads: with one, no work goes to a thread."""

from __future__ import annotations

import pytest

from fusefs.client import codec


@pytest.fixture(autouse=True)
def _no_thread_to_overtake(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if "autojump_clock" in request.fixturenames:
        monkeypatch.setattr(codec, "THREAD_BYTES_MIN", 1 << 30)


@pytest.fixture
def quick_line(monkeypatch: pytest.MonkeyPatch) -> None:
    """Messages between the mounts of ``test_leases`` and their leader take a millisecond."""
    monkeypatch.setattr("tests.unit.client.test_leases.SHORT_S", (0.001,))


@pytest.fixture
def unmixed(monkeypatch: pytest.MonkeyPatch) -> None:
    """No file is ``steady``: appends and other changes wait for each other, and a cut behind one is the service's."""
    monkeypatch.setattr("fusefs.client.files.File.steady", False)
