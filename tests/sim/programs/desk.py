"""One program that changes a tree without a rest, while others sync, close, lock and read the files that it has open.

In a garden who syncs has the turn, so nothing is written meanwhile; and turns are short, after which what two mounts
have changed may arrive in any order. Here all changes are made on one mount, so each entry of the log is judged.
"""

from __future__ import annotations

import os
import stat
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Optional

import trio

from fusefs.client.handles import Handle
from fusefs.client.space import KEEP_SIZE, PUNCH_HOLE
from metadata.api import RENAME_EXCHANGE, TIME_NOW
from node.wire.limits import REQUEST_TIMEOUT_S
from node.wire.types import ROOT_INO
from tests.sim.mounts_kernel import Wire
from tests.sim.programs.contents import END
from tests.sim.programs.contents_model import cut, laid
from tests.sim.programs.site import ALL_BYTES
from tests.sim.programs.tree import LENGTHS, Garden, Gardener
from tests.sim.programs.tree_model import changed

CHANGES = 120
FILES_MIN = 2
ONLOOKERS = 3  # at a time
ASIDE = b"left", b"right"  # directories that are not in the tree

Act = Callable[[], Awaitable[None]]


class Clerk(Gardener):
    """A mount and its programs. Each schedule has only some of what they can do: much of it hides the rest."""

    def __init__(self, garden: Garden, wire: Wire) -> None:
        super().__init__(garden, wire)
        self._inodes = defaultdict[int, trio.Lock](trio.Lock)  # the kernel's: no write(2) meets a setattr of its file
        self._held = ExitStack()  # for one step

    def _some(self, acts: Sequence[Act], share: float) -> list[Act]:
        return [act for act in acts if self.rng.random() < share]

    def acts(self) -> Sequence[Act]:
        """Those of onlookers."""
        if self.number:
            return self._some((self._swap_aside, self._look_aside, self._read_beside, self.stroll), 0.15)
        syncing = (self._sync_beside, self._sync_all) * 2
        others = self._read_beside, self._lock_beside, self._touch_beside, self._copy_beside
        return self._some((self._swap_aside, self._swap_aside, *syncing, *others), 0.6)

    async def work(self) -> None:
        """Onlookers come by the changes and not by the clock, or they would keep the program waiting all the time."""
        if self.number or self.garden.turn.locked():
            return
        self.garden.turn.acquire_nowait()
        seldom = (
            self._make, self._rename, self._remove, self._link, self._cut, self._chmod, self._note, self._close,
            self._sync, partial(self._write, os.O_SYNC), self._punch, self._copy,
        )  # fmt: skip
        # A write waits for those of the other kind, so most schedules have only one
        kinds = self.rng.choice(((0,), (0,), (os.O_APPEND,), (0, os.O_APPEND)))
        acts: list[Act] = [self._chmod, *[partial(self._write, self.rng.choice(kinds)) for _ in range(6)]]
        acts += self._some(seldom, self.rng.choice((0.1, 0.5)))
        beside = [partial(machine.attempt, act) for machine in self.garden.machines for act in machine.acts()]
        often = self.rng.choice((0.1, 0.3, 0.5))

        async def step() -> None:
            await self._make_sure(0.0)
            if not self._tree.unsure and not self._tree.spoiled:
                files = sum([stat.S_ISREG(node.mode) for node in self._nodes.values()])
                with self._held:
                    await (self._make if files < FILES_MIN else self.rng.choice(acts))()

        async with self._closing, trio.open_nursery() as onlookers:
            for _ in range(CHANGES):
                while beside and len(onlookers.child_tasks) < ONLOOKERS and self.rng.random() < often:
                    onlookers.start_soon(self.rng.choice(beside))
                await self._pause()
                await self.attempt(step)

    async def _pause(self) -> None:
        await trio.sleep(self.rng.choice(self.site.pauses_s) * self.rng.random())

    # --- who changes the tree -----------------------------------------------------------------------------------

    async def _file(self) -> Optional[tuple[int, Handle]]:
        file = await super()._file()
        if file is not None and (lock := self._inodes[file[0]]).statistics().owner is not trio.lowlevel.current_task():
            await lock.acquire()
            self._held.callback(lock.release)
        return file

    async def _punch(self) -> None:
        if (file := await self._file()) is None:
            return
        (tag, handle), offset, length = file, self.rng.randrange(10_000), self.rng.choice(LENGTHS)
        old = self._nodes[tag].data
        await self._change(
            f"punch {length} at {offset} of {tag}",
            lambda nodes: changed(nodes, tag, data=cut(laid(old, offset, bytes(length)), len(old))),
            lambda: self.volume.allocate(handle, PUNCH_HOLE | KEEP_SIZE, offset, length),
        )

    async def _copy(self) -> None:
        source, target = await self._file(), await self._file()
        if source is None or target is None or source == target or not (data := self._nodes[source[0]].data):
            return
        (tag, handle), offset = target, self.rng.choice((0, self.rng.randrange(10_000)))
        await self._change(
            f"copy {source[0]} to {offset} of {tag}",
            lambda nodes: changed(nodes, tag, data=laid(nodes[tag].data, offset, data)),
            lambda: self.copy(source[1], 0, handle, offset, ALL_BYTES, data),
        )

    # --- who does not -------------------------------------------------------------------------------------------

    def _busy(self) -> list[tuple[int, int]]:
        """Tag and inode of one of the files that are being worked on, if there is any."""
        files = [(tag, handle.ino) for tag, handle in self.garden.machines[0]._open.items()]
        return self.rng.sample(files, min(len(files), 1))

    async def _sync_beside(self) -> None:
        for tag, ino in self._busy():
            async with self.opened(ino, os.O_RDWR) as handle:
                await self._sync_file(tag, handle)

    async def _read_beside(self) -> None:
        for _, ino in self._busy():
            await self._node(await self.volume.getattr(ino))

    async def _touch_beside(self) -> None:
        for tag, ino in self._busy():
            async with self._inodes[tag]:
                await self.volume.setattr(ino, atime_ns=TIME_NOW)

    async def _copy_beside(self) -> None:
        for _, ino in self._busy():
            copy = await self.volume.mknod(ROOT_INO, b"%d" % self.garden.new_tag(), stat.S_IFREG, 0, 0, 0)
            async with self.opened(ino, os.O_RDONLY) as source, self.opened(copy.ino, os.O_RDWR) as target:
                await self.copy(source, 0, target, 0, ALL_BYTES, b"some")

    async def _lock_beside(self) -> None:
        owner = self.garden.new_tag()
        how: dict[str, Any] = {"flock": self.rng.random() < 0.5, "low": 0, "high": END, "exclusive": False, "pid": 1}
        for _, ino in self._busy():
            async with self.opened(ino, os.O_RDWR, owner) as handle:
                if not self.volume.locking.at_once(handle, owner, **how):
                    await self.volume.locking.lock(handle, owner, wait=trio.CancelScope(), **how)
                await self._pause()

    async def _swap_aside(self) -> None:
        """That is left to the service, and the journal is suspended meanwhile."""
        await self.volume.rename(ROOT_INO, ASIDE[0], ROOT_INO, ASIDE[1], RENAME_EXCHANGE)

    async def _look_aside(self) -> None:
        await self.volume.lookup(ROOT_INO, self.rng.choice(ASIDE))


class Desk(Garden):
    """One tree, and few troubles: after most of them nothing is said of the order."""

    MACHINE = Clerk

    def _spare(self) -> None:
        self.troubles = [self.take_servers_away] * self.rng.choice((0, 0, 1))
        self.timeout_s = REQUEST_TIMEOUT_S
        self.pauses_s = self.rng.choice(((0.0, 0.001, 0.02), (0.0, 0.01, 0.05), (0.0, 0.03, 0.3)))

    async def prepare(self) -> None:
        await super().prepare()
        volume = self.machines[0].volume
        for name in ASIDE:
            await volume.mkdir(ROOT_INO, name, 0o755, 0, 0)
        await volume.syncfs()
        self.changed((), "at first")
