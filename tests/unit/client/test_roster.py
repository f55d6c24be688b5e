"""A client follows the members as they come and go."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from fusefs.client.options import Peer
from fusefs.client.roster import Roster
from fusefs.client.leader import TRY_TIMEOUT_S, Leader
from metadata.api import GetStatus, MemberAddress, MemberStatus, RenewSession, StatusReply
from node.wire.errors import Code, FsError


class Reply:
    def __init__(self, body: Any) -> None:
        self.body = body
        self.data: list[memoryview] = []


class Member:
    """A connection to a member that answers as it is told."""

    def __init__(self, ident: int, role: str = "follower", names: tuple[int, ...] = (), hint: int = 0) -> None:
        self.ident, self.role, self.names, self.hint = ident, role, names, hint
        self.connected = True
        self.closed = False

    async def call(self, request: Any, data: Any = (), *, timeout_s: float) -> Any:
        if not self.connected:
            raise FsError(Code.UNAUTHORIZED if self.role == "refusing" else Code.UNREACHABLE)
        if isinstance(request, GetStatus):
            assert request.brief
            status = MemberStatus(self.ident, "", "", self.role, 1, 0, 0, 0, 0)
            roster = tuple(MemberAddress(number, f"m{number}", f"ipc://m{number}") for number in self.names)
            return Reply(StatusReply(status, roster=roster))
        if self.role == "stopped":
            await trio.sleep(timeout_s)
            raise FsError(Code.TIMEOUT)
        if self.role != "leader":
            raise FsError(Code.NOT_LEADER, hint=self.hint)
        return Reply(self.ident)

    def forgo(self, reason: str) -> None:
        pass

    def close(self) -> None:
        self.closed = True


class Busy(Member):
    """A leader that works through what it is sent in order, whether anybody still waits for that or not."""

    each_s = free_s = 0.0

    async def call(self, request: Any, data: Any = (), *, timeout_s: float) -> Any:
        self.free_s = max(self.free_s, trio.current_time()) + self.each_s
        with trio.move_on_after(timeout_s):
            await trio.sleep_until(self.free_s)
            return await super().call(request, timeout_s=timeout_s)
        raise FsError(Code.TIMEOUT)


def world(*members: Member) -> tuple[dict[int, Any], Roster]:
    connections: dict[int, Any] = {member.ident: member for member in members}

    async def dial(ident: int, peer: Peer) -> Any:  # noqa: ASYNC124  as the real one
        assert peer.address == f"ipc://m{ident}"
        return Member(ident, "leader", (2, 3, 4))

    return connections, Roster(connections, {m.ident: Peer(f"ipc://m{m.ident}") for m in members}, dial)


async def test_a_new_leader_is_found_that_nobody_told_the_mount_of(autojump_clock: Any) -> None:
    members, roster = world(Member(1, names=(1, 2, 3, 4), hint=4), Member(2, names=(1, 2, 3, 4), hint=4))
    leader = Leader(members)
    await roster.refresh()
    assert set(members) == {1, 2, 3, 4}
    assert (await leader.call(object(), 1e9)).body in (3, 4)


async def test_only_a_leader_makes_it_forget_a_member(autojump_clock: Any) -> None:
    stale, leading = Member(1, names=(1, 5)), Member(2, "leader", (2, 5))
    stale.names = (1,)
    members, roster = world(stale, leading)
    leading.connected = False
    await roster.refresh()
    assert set(members) == {1, 2} and not stale.closed
    leading.connected = True
    await roster.refresh()
    assert set(members) == {2, 5} and stale.closed


async def test_a_removed_member_is_not_asked_any_more(autojump_clock: Any) -> None:
    first, second = Member(1, "leader", (1, 2)), Member(2, "leader", (2,))
    members, roster = world(first, second)
    leader = Leader(members)
    assert (await leader.call(object(), 1e9)).body == 1
    first.connected = False
    await roster.refresh()
    assert set(members) == {2} and not Leader(members).retries
    assert leader.connected is False
    assert (await leader.call(object(), 1e9)).body == 2


async def test_a_member_that_is_silent_does_not_take_all_the_time_there_is(autojump_clock: Any) -> None:
    leader = Leader(world(Member(1, "stopped"), Member(2, "leader"))[0])
    assert (await leader.call(object(), trio.current_time() + 2 * TRY_TIMEOUT_S)).body == 2


@pytest.mark.parametrize("followers", [(), (2, 3)])
async def test_a_leader_with_more_than_a_try_of_work_serves_all(
    followers: tuple[int, ...], autojump_clock: Any
) -> None:
    busy = Busy(1, "leader")
    busy.each_s = 1.0

    async def program() -> None:
        leader = Leader(world(busy, *[Member(ident, hint=1) for ident in followers])[0])
        for _ in range(5):
            await leader.call(object(), trio.current_time() + 30)

    with trio.fail_after(7 * 8 * busy.each_s):
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(program)


@pytest.mark.parametrize("was_busy", [False, True])
async def test_a_leader_that_renews_promptly_is_left_after_one_try(
    was_busy: bool, autojump_clock: Any, nursery: trio.Nursery
) -> None:
    """Also where a request has waited there for longer, as for another mount."""
    first, second = Busy(1, "leader"), Member(2, hint=1)
    leader = Leader(world(first, second)[0])

    async def renew() -> None:
        await trio.sleep(1)
        first.free_s = 0.0
        await leader.call(RenewSession(1, 0), 1e9)

    first.free_s = TRY_TIMEOUT_S + 1
    if not was_busy:
        nursery.start_soon(renew)
    await leader.call(object(), 1e9)
    if was_busy:
        await renew()
    first.role, second.role = "stopped", "leader"
    assert (await leader.call(object(), trio.current_time() + 2 * TRY_TIMEOUT_S)).body == 2


async def test_late_news_of_an_earlier_election_change_nothing(autojump_clock: Any) -> None:
    leader = Leader(world(Member(1, "leader"), Member(2, "leader"))[0])
    leader.elected(2, term=3)
    leader.elected(1, term=2)
    assert (await leader.call(object(), 1e9)).body == 2


async def test_a_member_that_refuses_does_not_speak_for_the_others(autojump_clock: Any, nursery: trio.Nursery) -> None:
    """It was replaced, at its address, while this mount was cut off; the way to it is the first to be back."""
    replaced, leading = Member(1, "refusing"), Member(2, "leader")
    replaced.connected = leading.connected = False
    leader = Leader(world(replaced, leading)[0])
    with pytest.raises(FsError) as refused:  # a mount that nobody has ever let in says so at once
        await leader.call(object(), trio.current_time() + 10)
    assert refused.value.code is Code.UNAUTHORIZED

    async def come_back() -> None:
        await trio.sleep(3)
        leading.connected = True

    leader.known = b"it has been served"
    nursery.start_soon(come_back)
    assert (await leader.call(object(), trio.current_time() + 10)).body == 2


@pytest.mark.parametrize(("known", "code"), [(b"", Code.UNAUTHORIZED), (b"it has been served", Code.TIMEOUT)])
async def test_a_refusal_is_told_though_another_member_is_stopped(
    autojump_clock: Any, known: bytes, code: Code
) -> None:
    async def no_handshake(request: Any, *, timeout_s: float) -> None:
        await trio.sleep(timeout_s)
        raise FsError(Code.TIMEOUT)

    first, stopped, last = Member(1, "refusing"), Member(2, "follower"), Member(3, "refusing")
    first.connected = stopped.connected = last.connected = False
    stopped.call = no_handshake
    leader = Leader(world(first, stopped, last)[0])
    leader.known = known
    with pytest.raises(FsError, match="UNAUTHORIZED") as failed:
        await leader.call(object(), trio.current_time() + 3)
    assert failed.value.code is code
