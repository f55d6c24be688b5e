"""When the leader has the members compare their states."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from metadata.raft.messages import ConfState
from metadata.server.audits import Audits
from metadata.state.command import Audit, CommandKind
from node.wire.limits import AUDIT_IDLE_S, AUDIT_REST_S
from tests.unit.state.support import World


def of_the_leader(world: World) -> Audits:
    node: Any = SimpleNamespace(member=1, settled=True, stable=SimpleNamespace(conf=ConfState((1, 2, 3))))
    return Audits(node, world.machine, lambda *told: None, rows=2)


def test_digests_count_that_come_before_the_leader_has_its_own() -> None:
    world = World()
    audits = of_the_leader(world)
    world.run(CommandKind.AUDIT, audits.due(AUDIT_REST_S))
    index = world.machine.audited.index
    for member in (2, 3):
        audits.heard(member, index, b"theirs")
    audits.applied()
    assert audits.due(2 * AUDIT_REST_S) == Audit(2, index, b"theirs")


def test_a_state_that_rests_is_gone_through_once_and_then_daily() -> None:
    world = World()
    audits = of_the_leader(world)
    now_s = 0.0

    def rounds_in(span_s: float) -> float:
        nonlocal now_s
        rows, end_s = 0, now_s + span_s
        while (now_s := now_s + AUDIT_IDLE_S) < end_s:
            if (audit := audits.due(now_s)) is not None:
                rows += world.run(CommandKind.AUDIT, audit).rows
                audits.applied()
        return rows / len(world.tables.range(b"\0", b"\xff"))

    for name in (b"a", b"b", b"c"):
        world.make(name)
        assert 1 <= rounds_in(600) < 2
        assert rounds_in(AUDIT_REST_S - 1200) == 0
        assert 1 <= rounds_in(1800) < 2
