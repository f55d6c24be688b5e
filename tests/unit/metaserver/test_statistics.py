"""What members tell an operator is true, also after they have led."""

from __future__ import annotations

from pathlib import Path

from metadata import api
from tests.unit.metaserver.world import Session, make, world


async def test_a_former_leader_tells_nothing_stale_and_its_totals_go_on(tmp_path: Path) -> None:
    async with world(tmp_path, 3) as made:
        first = await made.leader()
        member, parts = made[first], made.parts(first)

        def heals() -> bool:
            return parts.healer._term == parts.node.core.term

        await made.until(heals)
        parts.healer.healing.counts["moves"] += 7
        await made.ask(api.ChangeMembers("transfer", f"metadata-{first % 3 + 1}"))
        await (await Session.open(made)).do(make(b"file"))
        assert not {"servers_alive", "heal_under_way", "lost_blocks", "moving_stuck"} & set(member.statistics())
        assert "under_replicated_unsure" not in member.statistics()
        await made.until(lambda: (member.statistics()["sessions"], member.statistics()["files"]) == (1, 2))
        await made.ask(api.ChangeMembers("transfer", f"metadata-{first}"))
        await made.until(heals)
        assert (member.statistics()["servers_alive"], member.statistics()["heal_moves"]) == (0, 7)
