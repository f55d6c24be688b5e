"""Mutations depend on more than they change, and on more than could be told when they were proposed."""

from __future__ import annotations

import os
import stat
from dataclasses import replace

import pytest
import trio

from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.limits import MIB, RECALLS_BITS
from node.wire.types import ROOT_INO

from .test_leases import Call, Truth, with_two_mounts
from .test_recalls import Slow
from .world import submits

DIRECTORY, FILE = 0o40755, 0o100644


class Stranger:
    """A session without a mount: it acknowledges nothing."""

    def __init__(self, truth: Truth, number: int) -> None:
        self.truth, self.sequence = truth, 0
        self.id = truth.world.serve(api.OpenSession(bytes([number]) * 16, "h", "/m", "1")).session

    def submit(self, op: api.Op) -> Call:
        self.sequence += 1
        self.truth.serve(call := Call(api.Submit(self.id, self.sequence, self.sequence, (op,)), b"9"))
        return call

    async def make(self, parent: int, name: bytes, mode: int = DIRECTORY) -> int:
        call = self.submit(api.Make(parent, name, mode, 0, 0))
        await call.done.wait()
        return call.body.results[0].attr.ino


def test_nobody_gets_for_himself_what_a_name_will_mean_to_a_removal_on_its_way() -> None:
    """What he made in it would be lost."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        async def applied_by_hand(term: int) -> None:
            pass

        def apply() -> None:
            data, done = truth.node.proposals.popleft()
            machine = truth.world.machine
            truth.leasing.applied(outcome := machine.apply(machine.applied + 1, 1, data))
            done(outcome, None)

        other, session = Stranger(truth, 7), first._session.id
        truth.leasing.table._cool_s, truth.leasing.table._contend_s = 1.0, 0.3
        warm = await first.mkdir(ROOT_INO, b"warm", 0o755, 0, 0)
        await first.mknod(warm.ino, b"f", FILE, 0, 0, 0)  # has inode numbers fetched
        await trio.sleep(2.0)
        await first.syncfs()
        await other.make(ROOT_INO, b"y")
        await other.submit(api.Remove(warm.ino, b"f")).done.wait()
        assert not truth.leasing.table.others_own(other.id)

        async def work() -> None:
            made = await first.mkdir(ROOT_INO, b"x", 0o755, 0, 0)
            try:
                await first.mknod(made.ino, b"f", FILE, 0, 0, 0)
                created.append(made.ino)
            except FsError as error:
                assert error.code in (Code.NOT_FOUND, Code.STALE)

        created: list[int] = []
        truth.node.apply_one = applied_by_hand
        truth.nursery.start_soon(work)
        while not truth.node.proposals:
            await trio.sleep(0.001)
        renaming = other.submit(api.Rename(ROOT_INO, b"y", ROOT_INO, b"x"))
        for _ in range(20):
            if truth.node.proposals:
                apply()
            await trio.sleep(0.5)
        assert first._session.id == session
        assert bool(created) == isinstance(renaming.body.results[0], api.Failed), "it replaced what was not empty"

    with_two_mounts(scene)


@pytest.mark.parametrize("case", ["cycle", "clone", "name meant another", "repeated"])
def test_an_answer_waits_for_recalls_of_what_it_depends_on(case: str) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        changer, holder, other = [Stranger(truth, number) for number in (7, 8, 9)]
        truth.lose_recall = lambda: True

        def hold(ino: int) -> None:
            assert truth.leasing.table.grant(holder.id, (ino,), trio.current_time())

        if case == "cycle":
            top, moved = await changer.make(ROOT_INO, b"top"), await changer.make(ROOT_INO, b"from")
            held, inner = await changer.make(top, b"held"), await changer.make(moved, b"p")
            bottom = await changer.make(inner, b"bottom")
            hold(held)
            waiting = changer.submit(api.Rename(moved, b"p", held, b"p"))
            await trio.sleep(1.0)
            asked = other.submit(api.Rename(ROOT_INO, b"top", bottom, b"top"))
        elif case == "clone":
            source, target = await changer.make(ROOT_INO, b"s", FILE), await changer.make(ROOT_INO, b"t", FILE)
            waiting = changer.submit(api.SetAttr(source, size=5))
            asked = other.submit(api.CloneRange(source, 0, target, 0, 5))
            hold(source)  # when both are proposed: else it is recalled at once, and the clone waits outside the log
        elif case == "repeated":  # when the name means no longer what was not empty
            hold(held := await changer.make(ROOT_INO, b"a"))
            waiting = changer.submit(api.Make(held, b"f", FILE, 0, 0))
            refused = other.submit(api.Remove(ROOT_INO, b"a", directory=True))
            changer.submit(api.Rename(ROOT_INO, b"a", ROOT_INO, b"b"))
            await trio.sleep(1.0)
            truth.serve(asked := Call(refused.request, b"9"))
        else:
            hold(held := await changer.make(ROOT_INO, b"a"))
            waiting = changer.submit(api.Make(held, b"f", FILE, 0, 0))
            changer.submit(api.Rename(ROOT_INO, b"a", ROOT_INO, b"b"))
            asked = other.submit(api.Remove(ROOT_INO, b"b", directory=True))
        await trio.sleep(1.0)
        assert not waiting.done.is_set() and not asked.done.is_set(), asked.body
        while recalls := truth.leasing.table.debts.outstanding(holder.id):
            truth.serve(Call(api.Recalled(*recalls[0][:2]), b"9"))
        assert waiting.body and asked.body

    with_two_mounts(scene)


@pytest.mark.parametrize("recalled", ["while it waits", "on its way"])
@pytest.mark.parametrize("case", ["cycle", "not empty"])
def test_a_refusal_waits_until_the_own_kernel_has_forgotten_what_it_depends_on(case: str, recalled: str) -> None:
    """The service waits for all others. Who is told would go on to see a directory where it was, or empty."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 100.0
        changer, session = Stranger(truth, 7), first._session
        top, moved = await changer.make(ROOT_INO, b"top"), await changer.make(ROOT_INO, b"from")
        held = await changer.make(top, b"held")
        bottom = await changer.make(await changer.make(moved, b"p"), b"bottom")
        truth.leasing.table.cooling.begin((held,), 100.0, trio.current_time())  # so nobody has it exclusively
        await first.getattr(held)
        kernel = session.recalls.kernel = Slow()
        if case == "cycle":
            refused, code = api.Rename(ROOT_INO, b"top", bottom, b"top"), Code.INVALID
        else:
            refused, code = api.Remove(top, b"held", directory=True), Code.NOT_EMPTY
        change, serve = api.Rename(moved, b"p", held, b"p"), truth.serve

        async def change_behind_other_recalls() -> None:
            for number in (1000, 1001):
                first.pushed(1, api.Recall(session.id, session.leases.term << RECALLS_BITS | number, (number,)))
                await trio.sleep(0.6)
            changer.submit(change)

        def overtaken(call: Call) -> None:
            if isinstance(call.request, api.Submit) and call.request.ops == (refused,):
                changer.submit(change)
            serve(call)

        if recalled == "on its way":
            truth.serve = overtaken
        else:
            truth.nursery.start_soon(change_behind_other_recalls)
            await trio.sleep(0.1)
        (result,) = await session.submit(refused)
        assert result.code == code and session.leases.recalls and not kernel.at_work

    with_two_mounts(scene)


@pytest.mark.parametrize("case", ["clone", "owner"])
def test_so_does_a_copy_for_its_source_and_a_refusal_for_its_owner(case: str) -> None:
    """Who is answered would go on to see an original that is older than its copy, or a file of his own."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 100.0
        changer, session = Stranger(truth, 7), first._session
        sticky = await changer.make(ROOT_INO, b"tmp", DIRECTORY | stat.S_ISVTX)
        held, target = [await changer.make(sticky, name, FILE) for name in (b"held", b"target")]
        await changer.submit(api.SetAttr(held, uid=5)).done.wait()
        truth.leasing.table.cooling.begin((held,), 100.0, trio.current_time())  # so nobody has it exclusively
        await first.getattr(held)
        kernel, serve = Slow(), truth.serve
        session.recalls.kernel = kernel
        op = api.CloneRange(held, 0, target, 0, 9) if case == "clone" else api.Remove(sticky, b"held", owners=(5,))

        def overtaken(call: Call) -> None:
            if isinstance(call.request, api.Submit) and call.request.ops == (op,):
                changer.submit(api.SetAttr(held, uid=6, size=9))
            serve(call)

        truth.serve = overtaken
        (result,) = await session.submit(op)
        assert result.attr.size == 9 if case == "clone" else result.code == Code.PERMISSION
        assert session.leases.recalls and not kernel.at_work

    with_two_mounts(scene)


def test_a_copy_that_was_made_does_not_time_out_for_the_own_kernel() -> None:
    """Nobody would drop the old pages of its target: the kernel does so for a success, we for a change in doubt."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 100.0
        changer, session, serve = Stranger(truth, 7), first._session, truth.serve
        inos = [await changer.make(ROOT_INO, name, FILE) for name in (b"source", b"target")]
        truth.leasing.table.cooling.begin(inos, 100.0, trio.current_time())
        await first.getattr(inos[0])
        source, target = [await first.open(ino, os.O_RDWR) for ino in inos]
        session.recalls.kernel = kernel = Slow()
        session._options = replace(session._options, request_timeout_s=0.8)

        def overtaken(call: Call) -> None:
            if submits(api.CloneRange)(call.request):
                changer.submit(api.SetAttr(source.ino, size=9))
            serve(call)

        truth.serve = overtaken
        assert await first.copy(source, 0, target, 0, MIB) == 9
        assert session.leases.recalls and not kernel.at_work

    with_two_mounts(scene)
