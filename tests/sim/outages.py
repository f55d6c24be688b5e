"""For seconds all messages of one kind are lost or held back, or their answers are lost, while all else goes on.

A kind is a method of the metadata service or of the chunk servers, something pushed, or an operation or query within a
request. An outage begins at a message that travels, so new kinds are covered without being named here. It has random
numbers of its own, and any world of mounts has it within ``lossy``, for as long as that world is ``troubled``.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import Any, Optional
from unittest import mock

import trio

from metadata import api
from metadata.server.service import Service
from node.wire.errors import REFUSALS, Code, FsError
from tests.sim.mounts_kernel import Wire
from tests.unit.client.test_leases import Truth
from tests.unit.client.world import Reply

LENGTHS_S = (1.0, 6.0, 6.0, 15.0, 60.0)  # at most; some outlast an attempt, a lease, or a program's patience
ALL_S = 200.0  # of a schedule's outages together: waiting is what takes a simulation's time
BRIEF_S = 2.0
BREAK_S = 0.05  # until a connection is seen to be broken


def kinds(message: Any) -> list[str]:
    """Its method, the flags that it has set, and what it carries."""
    name = type(message).__name__
    flags = [f"{name}.{flag}" for flag in ("journal", "gives") if getattr(message, flag, None)]
    parts = [type(part).__name__ for part in (*getattr(message, "ops", ()), *getattr(message, "queries", ()))]
    return [name, *flags, *dict.fromkeys(parts)]


class Fate(Enum):
    """What becomes of a request. Its answer never comes; what needs none is lost in any case."""

    LOST = auto()
    EXECUTED = auto()
    LATE = auto()  # it arrives when the outage is over, as over a connection that was given up


@dataclass(frozen=True)
class Outage:
    """Of one kind of message."""

    kind: str
    peer: object  # a mount's link, or a chunk server; None: all
    until_s: float
    fate: Fate
    silent: bool  # who asks waits for as long as he would


class Outages:
    """Those of one schedule. ``counts``: how many there were of each kind."""

    def __init__(self, seed: int, brief: bool) -> None:
        self.counts: Counter[str] = Counter()
        self._rng = random.Random(f"outages {seed}")
        self._often = self._rng.choice((0.03, 0.1, 0.3))
        self._left_s = ALL_S
        self._brief = brief
        self._seen: Counter[str] = Counter()
        self._going: list[Outage] = []

    def _hits(self, peer: object, message: Any) -> Optional[Outage]:
        """The outage that a message meets, which may begin with it. Rare kinds get their share."""
        rng, now_s, its = self._rng, trio.current_time(), kinds(message)
        self._going = [one for one in self._going if now_s < one.until_s]
        for outage in self._going:
            if outage.kind in its and outage.peer in (None, peer):
                return outage
        for kind in its:
            self._seen[kind] += 1
            if self._left_s > 0 and rng.random() < self._often / self._seen[kind] ** 0.7:
                for_s = (BRIEF_S if self._brief else rng.choice(LENGTHS_S)) * rng.random()
                silent = not self._brief and rng.random() < 0.5
                self._going.append(Outage(kind, rng.choice((None, peer)), now_s + for_s, rng.choice([*Fate]), silent))
                self._left_s -= for_s
                self.counts[kind] += 1
                return self._going[-1]
        return None

    async def _call(
        self, truth: Truth, peer: object, call: Callable[..., Awaitable[Reply]], request: Any, *data: Any,
        timeout_s: float, **to: int,
    ) -> Reply:  # fmt: skip
        call = partial(call, **to)
        outage, end_s = self._hits(peer, request), trio.current_time() + timeout_s
        if outage is None:
            return await call(request, *data, timeout_s=timeout_s)

        async def unheard(at_s: float, *frames: Any) -> None:
            await trio.sleep_until(at_s)
            with suppress(FsError):  # a refusal is an answer too
                await call(request, *frames, timeout_s=timeout_s)

        if outage.fate is Fate.EXECUTED:
            await unheard(0.0, *data)
        elif outage.fate is Fate.LATE:
            truth.nursery.start_soon(unheard, outage.until_s, *[[*map(bytes, frames)] for frames in data])
            for ino in [ino for op in getattr(request, "ops", ()) for ino in api.named(op)]:
                truth.late_s[ino] = max(truth.late_s.get(ino, 0.0), outage.until_s)
        await trio.sleep_until(end_s if outage.silent else min(end_s, trio.current_time() + BREAK_S))
        if isinstance(peer, Wire):
            await peer.running()
        raise FsError(Code.TIMEOUT if outage.silent else Code.UNREACHABLE, f"every {outage.kind} is lost")

    def _pass_on(self, peer: object, deliver: Callable[..., object], *arguments: Any, **to: int) -> object:
        return self._hits(peer, arguments[-1]) is not None or deliver(*arguments, **to)

    @contextmanager
    def during(self, truth: Truth, timeout_s: float) -> Iterator[None]:
        links = truth.links
        peers = *links, *truth.world.stores.values()
        ways = [(peer, peer, "call", partial(self._call, truth)) for peer in peers]
        ways += [(link, link, "send", self._pass_on) for link in links]
        ways += [(link, link.volume, "pushed", self._pass_on) for link in links]
        with truth.members.troubled(), ExitStack() as patches:
            for peer, owner, name, instead in ways:
                patches.enter_context(mock.patch.object(owner, name, partial(instead, peer, getattr(owner, name))))
            for volume in [link.volume for link in links if timeout_s]:
                options = replace(volume._session._options, request_timeout_s=timeout_s)
                patches.enter_context(mock.patch.object(volume._session, "_options", options))
                patches.enter_context(mock.patch.object(volume._writeback._turns, "_wait_max_s", timeout_s))
                patches.enter_context(mock.patch.object(volume._writeback._flushing, "_step_s", timeout_s))
            yield


class Refusals(Outages):
    """Instead, a server dies at a message, and is first started with a wrong key, release or directory."""

    def __init__(self, seed: int, brief: bool) -> None:
        super().__init__(seed, brief)
        self._spells: dict[object, tuple[float, Code]] = {}  # peer -> until when it refuses, and how

    def _refusal(self, peer: object) -> Optional[Code]:
        until_s, code = self._spells.get(peer, (0.0, None))
        return code if trio.current_time() < until_s else None

    async def _call(
        self, truth: Truth, peer: object, call: Callable[..., Awaitable[Reply]], request: Any, *data: Any,
        timeout_s: float, **to: int,
    ) -> Reply:  # fmt: skip
        code = self._refusal(peer)
        if code is None:
            outage = self._hits(peer, request)
            if outage is None:
                return await call(request, *data, timeout_s=timeout_s, **to)
            self._going.clear()
            if outage.fate is not Fate.LOST:
                with suppress(FsError):
                    await call(request, *data, timeout_s=timeout_s, **to)
            self._spells[peer] = outage.until_s, self._rng.choice(sorted(REFUSALS))
        await trio.sleep(BREAK_S)
        if isinstance(peer, Wire):
            await peer.running()
        raise FsError(code or Code.UNREACHABLE, "another one is at its address")

    def _pass_on(self, peer: object, deliver: Callable[..., object], *arguments: Any, **to: int) -> object:
        return self._refusal(peer) is not None or deliver(*arguments, **to)


class NoRoom(Outages):
    """Instead, the leader's disk is so full that its log takes nothing from mounts, not even what a journal brings."""

    def _hits(self, peer: object, message: Any) -> Optional[Outage]:
        super()._hits(peer, message)
        return None

    @contextmanager
    def during(self, truth: Truth, timeout_s: float) -> Iterator[None]:
        propose = Service._propose

        def unless_full(*proposal: Any) -> None:
            if any(trio.current_time() < outage.until_s for outage in self._going):
                raise FsError(Code.MEMBER_FULL, "the disk of the leader is full")
            propose(*proposal)

        with super().during(truth, timeout_s), mock.patch.object(Service, "_propose", unless_full):
            yield


@contextmanager
def lossy(
    seed: int, *, brief: bool = False, timeout_s: float = 0.0, trouble: type[Outages] = Outages
) -> Iterator[Counter[str]]:
    """The schedule that is played in here has outages; yields how many of each kind. ``brief``: for programs that
    expect no call to fail. ``timeout_s``: calls are given up so soon meanwhile, so that many do fail."""
    outages = trouble(seed, brief)
    with mock.patch.object(Truth, "troubled", lambda truth: outages.during(truth, timeout_s)):
        yield outages.counts
