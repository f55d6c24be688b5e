"""Sequence numbers begin anew with each session: an answer to one that has ended says nothing of the next."""

from __future__ import annotations

import trio

from metadata import api
from node.wire.types import ROOT_INO

from .world import Gate, World, submits


async def test_it_does_not_end_the_doubt_about_a_change_that_was_given_up(autojump_clock: object) -> None:
    world = World(alone=True)
    late, never = Gate(submits(api.SetXattr)), Gate(submits(api.SetAttr))
    async with world.mount() as volume:
        session = volume._session
        for _ in range(20):
            await session.submit(api.SetAttr(ROOT_INO, mode=0o755))
        await trio.sleep(0.1)
        world.member.after.append(late)
        world.member.before.append(never)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(session.submit, api.SetXattr(ROOT_INO, b"user.a", b"1"))
            await late.reached.wait()
            session._lost(session.id)
            with trio.move_on_after(0.1):
                await session.submit(api.SetAttr(ROOT_INO, mode=0o700))
            assert never.reached.is_set()
            late.opened.set()
        await volume.getattr(ROOT_INO)
        assert session.leases.attr(ROOT_INO, session.now_s()) is None, "it may be executed yet, without a recall"
        never.opened.set()
