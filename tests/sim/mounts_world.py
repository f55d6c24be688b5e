"""Mounts that change things by themselves, and what their kernels believe, on a fake clock, against the truth.

Mounts (``fusefs.client``) and the leader's side (service, leases, state) are the whole production code. A kernel here
keeps what its mount has answered for as long as the mount said that it may, and what a program has mapped until it is
told to forget it, as long as its mount runs. A mount may be stopped: it sends nothing and looks at nothing meanwhile,
but its kernel goes on. Leaders come and go. Everything is the seed's, the order of tasks too.

Each name and each file is a register, and a file's value is its atime; what is in it is another one, and its size a
third. Whatever is read, from a kernel, a mount or the leader, must be at least as new as every change and every read of
it that had ended before. A change that a mount makes by itself counts from when it is answered, unless the mount is
fenced before it has brought it.
"""

from __future__ import annotations

import random
import stat
from collections.abc import Collection, Sequence
from typing import Any, Optional
from unittest import mock

import trio

from metadata import api
from metadata.sharing.awaited import IN_A_ROW
from metadata.state.command import decode_command
from metadata.state.machine import Outcome
from node.wire.errors import Code, FsError
from node.wire.limits import LEASES_PER_SESSION_MAX
from node.wire.types import ROOT_INO
from tests.sim.checkers import Violation
from tests.sim.mounts_programs import BYTES, DATA, LINKS, NAMES, SIZE, Mount
from tests.sim.registers import History, Key
from tests.sim.troubles import Troubled, judged

TASKS = 2  # of each mount
UNRULY_ELECTIONS = 20
WORK_S, SETTLE_S = 1000.0, 60.0  # nobody waits for ever


class Sea(Troubled):
    """The leader, its successors, all mounts and the truth."""

    def __init__(self, rng: random.Random, nursery: trio.Nursery, loss: float, mounts: int) -> None:
        super().__init__(rng, nursery, loss, mounts)
        self.history = History()
        self.mounts = [Mount(self, wire) for wire in self.wires]
        self.changed: dict[int, dict[Key, None]] = {}  # session -> what it has changed by itself
        self.newest: dict[Key, int] = {}  # which session the newest value is of, where that changed it by itself
        self.known: set[Key] = set()  # inodes that the leader ever had
        self.contents: dict[bytes, int] = {}  # names of blocks, and what is in them
        self.begun: dict[int, int] = {}  # what is being written through, and what was there when that began
        self.synced: dict[int, int] = {}  # file -> what was in it when a program heard that this is durable
        self.unsynced: set[int] = set()  # what programs have stored in mapped pages, and not heard of
        self.retried: set[int] = set()  # or have heard that it failed: such a page stays dirty, also where it arrived
        self.failed: set[int] = set()  # what could not be written, as programs were told, or will be
        self.unwritten: set[int] = set()  # and the files
        self.written: dict[int, set[int]] = {}  # session -> what it has taken from programs and not brought
        self.sized: dict[int, set[int]] = {}  # and what sizes it has given files that way
        self.leasing.table._max = rng.choice((LEASES_PER_SESSION_MAX, LEASES_PER_SESSION_MAX, 10))
        self.leasing.table._contend_s = rng.choice((0.0, 0.05, 0.3))
        grant = self.leasing._grant_each

        def granted(session: int, inos: Collection[int]) -> Any:
            self.counts["crossed"] += not self.leasing.table.free(session, tuple(inos), trio.current_time())
            return grant(session, tuple(inos))

        self.leasing._grant_each = granted

    def next_value(self) -> int:
        self.next += 1
        return self.next

    # --- what happens -------------------------------------------------------------------------------------------

    async def prepare(self) -> None:
        """Begin all mounts, and give each its directory."""
        for mount in self.mounts:
            await mount.volume.start()
            mount.homes = [(await mount.volume.mkdir(ROOT_INO, b"of" + mount.wire.peer, 0o755, 0, 0)).ino]

    def apply(self, data: bytes) -> Outcome:
        machine = self.world.machine
        outcome = machine.apply(machine.applied + 1, 1, data)
        self.leasing.applied(outcome)
        self.known.update(outcome.touched)
        if outcome.journal:
            self.counts["batches"] += 1
            body: Any = decode_command(data).body
            # Else it was judged when it was executed, or asks what became of a mutation, which may have failed
            if not outcome.repeated and body.ops[0] != api.Release(()):
                self._brought(outcome, body.ops)
            for ino in outcome.touched:
                for key in (ino, (ino, DATA), (ino, SIZE)):
                    value = self._now(key)
                    if value and self._unforetold(outcome.session, body.ops, key, value):
                        later = self._later(outcome.session, key)
                        self.history.note_before(key, value, later, self.begun.get(value))
                    elif value and not isinstance(key, int):
                        values = self.history.of(key)
                        self._later(outcome.session, key).difference_update(values[: values.index(value) + 1])
        else:
            for ino in outcome.touched:
                self._touched(ino, outcome.session)
        for session in outcome.fenced:
            self.counts["fenced"] += 1
            for key in self.changed.pop(session, {}):
                if self.newest.get(key) != session:
                    continue  # somebody has changed it since, so all that it had changed was there
                now = self._now(key)
                ino = key if isinstance(key, int) or key[1] not in (DATA, SIZE) else key[0]
                if now is None and ino in self.known:
                    self.history.free(key)
                else:
                    self.history.cut(key, now)
        return outcome

    def _unforetold(self, session: int, ops: Sequence[api.Op], key: Key, value: int) -> bool:
        """Whether a batch has made a value that a file's own task has brought, or a mapped page that is tried again."""
        if value not in self.history.of(key):
            return True
        committed = any(isinstance(op, api.Commit) and key == (op.ino, DATA) for op in ops)
        return committed and value in self.retried and value not in self._later(session, key)

    def _brought(self, outcome: Outcome, ops: Sequence[api.Op]) -> None:
        """What was foretold happened."""
        if isinstance(outcome.reply, FsError):
            sessions = [mount.volume._session for mount in self.mounts]
            awaited = any(one.id == outcome.session and outcome.sequence in one._window._unacked for one in sessions)
            late = outcome.reply.code is Code.STALE_SEQUENCE and not awaited  # a copy that was long on its way
            if not late and outcome.reply.code not in (Code.FENCED, Code.UNKNOWN_SESSION):
                raise Violation("a journal fits", str(outcome.reply))
            return
        for op, result in zip(ops, outcome.reply.results):
            if isinstance(result, api.Failed):
                if result.code is Code.STALE and self._left(outcome.session, op):
                    return  # the rest was skipped, and is sent again
                raise Violation("a journal fits", str(result))

    def _left(self, session: int, op: api.Op) -> bool:
        """Whether this is what a close could not write back, of a file that was there and has been removed since. The
        timer tries such bytes again, and a recall puts them into the journal, while the removal awaits its answer.
        Or a change of such a file that was not foretold: its program waits, and is told."""
        if not isinstance(op, (api.Commit, api.SetAttr)) or op.ino not in self.known:
            return False
        volumes = [one.volume for one in self.mounts if one.volume._session.id == session]
        closed = [file for volume in volumes if (file := volume._files.get(op.ino)) and not file.handles]
        if isinstance(op, api.SetAttr):
            foretold = [entry.op for volume in volumes for entry in volume._session.journal._entries]
            return op not in foretold and any(file.changing for file in closed)
        return any(not file.journaled or file.ledger.last for file in closed)

    def _touched(self, ino: int, session: int) -> None:
        """A session had the leader change this. What it has written there and not brought yet is newer all the same."""
        value = self._now(ino)
        if value is None or ino == ROOT_INO:
            return
        self._note(ino, value)
        for name in NAMES + LINKS + (DATA, SIZE):  # where it is a file it has none, else nothing is in it
            key = ino, name
            value = self._now(key) or 0
            if name != SIZE or value or not self.history.newest(key):  # nothing is cut to nothing, it is not there yet
                self._note(key, value, self._kept(key))

    def _note(self, key: Key, value: int, later: Collection[int] = ()) -> None:
        """The leader has this value."""
        newest = self.history.of(key)[-1:]
        self.history.note(key, value, later)
        if self.history.of(key)[-1:] != newest:
            self.newest.pop(key, None)

    def _later(self, session: int, key: Key) -> set[int]:
        """What a session may have made of a register that the leader does not know of."""
        if isinstance(key, int) or key[1] not in (DATA, SIZE):
            return set()
        return (self.written if key[1] == DATA else self.sized).setdefault(session, set())

    def _kept(self, key: Key) -> set[int]:
        """The same of all sessions: one that keeps bytes while it is asked back brings them before others change them,
        but not before they change a name of the file."""
        return set().union(*[self._later(session, key) for session in (self.written if key[1] == DATA else self.sized)])

    def _now(self, key: Key) -> Optional[int]:
        """The value of a register in the state."""
        if not isinstance(key, int) and key[1] == DATA:
            return self._data_now(key[0])
        if not isinstance(key, int) and key[1] == SIZE:
            return self._size_now(key[0])
        query = api.GetAttr(key) if isinstance(key, int) else api.Lookup(*key)
        (result,) = self.world.machine.query([query])
        if isinstance(result, api.AttrResult):
            return result.attr.atime_ns if isinstance(key, int) else result.attr.ino
        return None if isinstance(key, int) else 0

    def _removed(self, key: Key) -> bool:
        """Whether only those could read this who have the file open: it need not arrive."""
        if isinstance(key, int) or key[1] not in (DATA, SIZE):
            return False
        (result,) = self.world.machine.query([api.GetAttr(key[0])])
        return isinstance(result, api.AttrResult) and not result.attr.nlink

    def _data_now(self, ino: int) -> Optional[int]:
        (result,) = self.world.machine.query([api.GetExtents(ino, 0, BYTES)])
        if not isinstance(result, api.Extents):
            return None
        return self.contents[result.extents[0].block] if result.extents else 0

    def _size_now(self, ino: int) -> Optional[int]:
        (result,) = self.world.machine.query([api.GetAttr(ino)])
        if not isinstance(result, api.AttrResult):
            return None
        return result.attr.size if stat.S_ISREG(result.attr.mode) else 0

    def doomed(self, ino: int, value: int) -> None:
        """What a program has written is lost: it was refused, or its mount is fenced and will hear of it."""
        self.failed.add(value)
        self.unwritten.add(ino)

    def sync(self, ino: int, value: int) -> None:
        """A program has heard that others see this, or what came later."""
        values = self.history.of((ino, DATA))
        known = self.synced.get(ino, 0)
        if value in values and (known not in values or values.index(value) >= values.index(known)):
            self.synced[ino] = value

    def wrote_here(self, session: int, ino: int, value: int) -> None:
        """A mount has taken what a program wrote, and keeps it."""
        self._note_here(session, (ino, DATA), value)
        self._note_here(session, (ino, SIZE), max(self.history.newest((ino, SIZE)), BYTES))
        self.written.setdefault(session, set()).add(value)
        self.counts["written"] += 1

    def changed_here(self, session: int, op: Any, result: Any) -> None:
        """A mount has answered a change by itself: from now on everybody must see it."""
        self.counts["local"] += 1
        changes: list[tuple[Key, int]] = []
        if isinstance(op, api.Make):
            changes = [(result.attr.ino, result.attr.atime_ns), ((op.parent, op.name), result.attr.ino)]
        elif isinstance(op, api.Remove):
            changes = [((op.parent, op.name), 0)]
        elif isinstance(op, api.Rename):
            changes = [((op.parent, op.name), 0), ((op.new_parent, op.new_name), result.ino)]
        elif isinstance(op, api.Link):
            changes = [((op.parent, op.name), op.ino)]
        elif isinstance(op, api.SetAttr):
            changes = [(op.ino, result.attr.atime_ns)]
            if op.size is not None:
                changes.append(((op.ino, SIZE), op.size))
                self.sized.setdefault(session, set()).add(op.size)
        for key, value in changes:
            self._note_here(session, key, value)

    def sized_here(self, session: int, ino: int, size: int) -> None:
        """A mount shows a file as so long, of which nobody else is shown anything sooner."""
        if size != self.history.newest((ino, SIZE)):
            self._note_here(session, (ino, SIZE), size)
            self.sized.setdefault(session, set()).add(size)

    def _note_here(self, session: int, key: Key, value: int) -> None:
        self.history.note(key, value)
        self.changed.setdefault(session, {})[key] = None
        self.newest[key] = session

    async def settle(self) -> None:
        """At last everything has arrived, and all see the same."""
        for mount in self.mounts:
            await mount.wire.running()
            try:
                await mount.volume.syncfs()
            except FsError as error:
                if error.code is not Code.IO:
                    raise
                await mount.volume.syncfs()  # it was stopped for too long, and tells of what is lost by that, once
        for key, values in self.history.values.items():
            now = self._now(key)
            if values and now is not None and now != values[-1] and not self._removed(key):
                raise Violation("everything arrives", f"{key} is {now}, not {values[-1]}")
        for mount in self.mounts:
            for other in self.mounts:
                for name in NAMES + LINKS:
                    await mount.stat(other.homes[0], name)


async def _play(number: int, crowded: bool, unruly: bool, mapped: bool) -> dict[str, int]:
    rng = random.Random(number)
    async with trio.open_nursery() as nursery:
        sea = Sea(rng, nursery, rng.choice((0.0, 0.0, 0.05)), 3 if crowded or mapped else rng.choice((2, 2, 3)))
        await sea.prepare()
        nursery.start_soon(sea.tick)
        async with trio.open_nursery() as disturbing:
            if rng.random() < 0.7 or unruly:
                disturbing.start_soon(sea.stop_some)
            if rng.random() < 0.2:
                disturbing.start_soon(sea.fill_some)
            if rng.random() < 0.5 or unruly:
                disturbing.start_soon(sea.take_servers_away)
            disturbing.start_soon(sea.fail_over, UNRULY_ELECTIONS if unruly else rng.choice((0, 0, 1, 3)))
            with trio.fail_after(WORK_S), sea.troubled():
                async with trio.open_nursery() as programs:
                    for mount in sea.mounts * TASKS:
                        programs.start_soon(mount.share_a_page if mapped else mount.crowd if crowded else mount.work)
            disturbing.cancel_scope.cancel()
        with trio.fail_after(SETTLE_S):
            await sea.settle()
        nursery.cancel_scope.cancel()
    return sea.counts


def play(number: int, *, crowded: bool = False, unruly: bool = False, mapped: bool = False) -> dict[str, int]:
    """Play one schedule; return how often things happened. Raises Violation. ``crowded``: three mounts work on the
    same two files. ``unruly``: leaders come and go all the time, while mounts are stopped and servers away; in every
    other such schedule all new names count as awaited. ``mapped``: three mounts look at one page and change it."""
    with mock.patch("metadata.sharing.awaited.IN_A_ROW", 0 if unruly and number % 2 else IN_A_ROW):
        return judged(number, _play, number, crowded, unruly, mapped)
