"""Programs that take turns with a tree, and others that look at it all the time."""

from __future__ import annotations

import os
import random
import stat
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Optional

import trio

from fusefs.client.handles import Handle
from metadata.api import RENAME_EXCHANGE, Attr
from node.wire.errors import Code, FsError
from node.wire.limits import REQUEST_TIMEOUT_S, SESSION_LEASE_S
from tests.sim.checkers import require
from tests.sim.mounts_kernel import Wire
from tests.sim.programs import durable
from tests.sim.programs.contents_model import cut, laid
from tests.sim.programs.site import ALL_BYTES, Machine, Model, Site
from tests.sim.programs.tree_model import HOME, XATTR, Node, Nodes, Tree, below, changed, child, look, look_of, named

NAMES = tuple(b"%d" % number for number in range(6))
LENGTHS = (1, 100, 5000, 40_000)
NODES_MAX = 24
LINK = Node(stat.S_IFLNK | 0o777, b"target")
GONE = Node(0, b"not there", b"not there")
MISSING = (Code.NOT_FOUND, Code.STALE)


class Gardener(Machine):
    """A mount and its programs."""

    def __init__(self, garden: Garden, wire: Wire) -> None:
        super().__init__(garden, wire)
        self.garden = garden
        self._open: dict[int, Handle] = {}  # by who has the turn
        self._closing = AsyncExitStack()

    def acts(self) -> Sequence[Callable[[], Awaitable[None]]]:
        works = self.number == 0 or not self.garden.solitary or self.rng.random() < 0.2
        return [self.tend] * 2 * works + [self.stroll] * self.garden.curiosity or [self.breathe]

    @property
    def _tree(self) -> Tree:
        return self.garden.tree

    @property
    def _nodes(self) -> Nodes:
        return self._tree.states[-1]

    # --- looks --------------------------------------------------------------------------------------------------

    async def _lookup(self, parent: Attr, name: bytes) -> Optional[Attr]:
        await self.wire.running()
        floor, sound, attr = self._tree.floor, self.since(), None
        try:
            attr = await self.volume.lookup(parent.ino, name)
        except FsError as error:
            if error.code not in MISSING:
                raise
        if sound():
            self._tree.saw_name(self.number, floor, parent.uid, name, attr and look_of(attr), self.at("lookup"))
        return attr

    async def _list(self, parent: Attr) -> dict[bytes, Attr]:
        """What comes or goes meanwhile may be in it or not."""
        await self.wire.running()
        floor, sound = self._tree.floor, self.since()
        handle, entries = self.volume.opendir(parent.ino), list[tuple[bytes, Attr, int]]()
        while page := await self.volume.readdir(handle, entries[-1][2] if entries else 0):
            entries += page[: self.rng.choice((2, 100))]
            await self.breathe()
        found = {name: attr for name, attr, _ in entries}
        require(len(found) == len(entries), "a name is listed once", self.at("listing"), entries)
        for name in NAMES if sound() else ():
            seen = look_of(found[name]) if name in found else None
            self._tree.saw_name(self.number, floor, parent.uid, name, seen, self.at("listing"))
        return found

    async def _node(self, attr: Attr) -> Node:
        """All of an inode but its names."""
        await self.wire.running()
        floor, sound, tag, data, xattr = self._tree.floor, self.since(), attr.uid, b"", None
        if stat.S_ISLNK(attr.mode):
            data = await self.volume.readlink(attr.ino)
        elif stat.S_ISREG(attr.mode):
            async with self.opened(attr.ino, os.O_RDONLY) as handle:
                data = bytes(await self.volume.read(handle, 0, ALL_BYTES))
        try:
            xattr = await self.volume.getxattr(attr.ino, XATTR)
        except FsError as error:
            if error.code is not Code.NO_ATTRIBUTE:
                raise
        states, where = self._tree.since(floor), self.at(f"reading {tag}")
        if sound() and all(tag in nodes for nodes in states):
            self._tree.saw(self.number, floor, lambda nodes: nodes.get(tag, GONE).xattr == xattr, where, "xattr")
            versions = {nodes[tag].data for nodes in states}
            if len(versions) <= 1 or data in versions:  # a read that meets a write may show a part of it
                self._tree.saw(self.number, floor, lambda nodes: nodes.get(tag, GONE).data == data, where)
        return Node(attr.mode, data, xattr)

    async def _home(self) -> Attr:
        await self.wire.running()
        return await self.volume.getattr(self.garden.home)

    async def stroll(self) -> None:
        attr: Optional[Attr] = await self._home()
        while attr is not None and stat.S_ISDIR(attr.mode):
            await self.breathe()
            names = list(await self._list(attr)) if self.rng.random() < 0.4 else []
            attr = await self._lookup(attr, self.rng.choice(names or NAMES))
        if attr is not None:
            await self._node(attr)

    async def glance(self) -> None:
        """Have all that others keep recalled."""
        with suppress(FsError):
            await self._walk(await self._home(), {})

    async def _walk(self, attr: Attr, nodes: dict[int, Node]) -> None:
        node = await self._node(attr)
        entries = await self._list(attr) if node.is_directory else {}
        nodes[attr.uid] = Node(node.mode, node.data, node.xattr, {name: one.uid for name, one in entries.items()})
        for one in entries.values():
            await self._walk(one, nodes)

    async def survey(self) -> None:
        """Look at all of it, while nobody changes it."""
        nodes: dict[int, Node] = {}
        await self.wire.running()
        sound, losses = self.since(), self.site.losses
        await self._walk(await self._home(), nodes)
        if not sound() or losses != self.site.losses:
            return
        if not self._tree.spoiled:
            self.garden.counts["suffixes"] += self._tree.unsure and not self._tree.loose
            self._tree.found(self.number, nodes, self.at("survey"))
        elif not self.garden.appending:
            self._tree.decided(nodes, self.at("survey"))
            self.garden.counts["decided"] += 1

    async def _find(self, tag: int) -> int:
        """The inode of a tag, by one of its paths."""
        nodes, attr = self._nodes, await self._home()
        while attr.uid != tag:
            name = next(name for name, one in nodes[attr.uid].names.items() if tag in below(nodes, one))
            found = await self._lookup(attr, name)
            if found is None or found.uid != nodes[attr.uid].names[name]:
                raise FsError(Code.NOT_FOUND, "it was lost")
            attr = found
        return attr.ino

    # --- changes ------------------------------------------------------------------------------------------------

    async def tend(self) -> None:
        acts = [self._make] * 4 + [self._write] * 4 + [self._rename] * 3 + [self._remove] * 2
        acts += [self._link, self._cut, self._chmod, self._note, self._close, self._sync, self._sync_all]
        async with self.garden.turn, self._closing:
            self._open = {}
            await self._make_sure(self.garden.care)
            for _ in range(self.rng.choice((1, 4, 12))):
                await self.breathe()
                if not self._tree.unsure and not self._tree.spoiled:
                    await self.rng.choice(acts)()
            if self.rng.random() < self.garden.frailty:  # with its files open, and for so long that it is fenced
                await trio.sleep(self.rng.choice((0.0, 0.1, 1.0)) * self.rng.random())
                self.wire.stopped_until_s = max(self.wire.stopped_until_s, trio.current_time() + 2 * SESSION_LEASE_S)
                self.garden.nursery.start_soon(self.garden.machines[self.number - 1].glance)
                await self.wire.running()

    async def _make_sure(self, care: float) -> None:
        """Find out what the next change is made to, where that is not known, and else so often."""
        if self._tree.spoiled:
            await self.site.outwait()
        if self._tree.unsure or self._tree.spoiled or self.rng.random() < care:
            await self.survey()

    async def _change(
        self, story: str, foretell: Callable[[Nodes], Nodes], change: Callable[[], Awaitable[object]]
    ) -> None:
        async def judged_change() -> None:
            try:
                await change()
            except FsError as error:
                if error.code < Code.IO and error.code is not Code.NO_SPACE:
                    require(self._tree.unsure or not self.sound, "what is possible is done", self.at(story), error)
                    raise FsError(Code.STALE, "something before it was lost") from None
                raise

        await self.change(self._tree, story, foretell, judged_change)

    def _tag(self, kind: Callable[[int], bool]) -> Optional[int]:
        return self.rng.choice([tag for tag, node in self._nodes.items() if kind(node.mode)] or [None])

    def _place(self) -> tuple[int, bytes]:
        return self._tag(stat.S_ISDIR) or HOME, self.rng.choice(NAMES)

    async def _free(self) -> Optional[tuple[int, int, bytes]]:
        """A name that is not there, as the kernel has found: tag and inode of its directory too."""
        parent, name = self._place()
        if child(self._nodes, parent, name) is not None:
            return None
        ino = await self._find(parent)
        await self._lookup(await self.volume.getattr(ino), name)
        return parent, ino, name

    async def _make(self) -> None:
        free = await self._free() if len(self._nodes) < NODES_MAX else None
        if free is None:
            return
        (parent, ino, name), tag = free, self.garden.new_tag()
        node = self.rng.choice((Node(stat.S_IFREG | 0o644),) * 3 + (Node(stat.S_IFDIR | 0o755),) * 2 + (LINK,))

        async def make() -> None:
            if node.is_directory:
                await self.volume.mkdir(ino, name, 0o755, tag, 0)
            elif node is LINK:
                await self.volume.symlink(ino, name, node.data, tag, 0)
            else:
                self._keep(tag, (await self.volume.create(ino, name, 0o644, os.O_RDWR | os.O_EXCL, tag, 0))[0])

        story = f"make {tag} as {parent}/{name!r}"
        await self._change(story, lambda nodes: named({**nodes, tag: node}, (parent, name, tag)), make)

    async def _link(self) -> None:
        tag, free = self._tag(stat.S_ISREG), await self._free()
        if tag is not None and free is not None:
            (parent, into, name), ino = free, await self._find(tag)
            await self._change(
                f"link {tag} as {parent}/{name!r}", lambda nodes: named(nodes, (parent, name, tag)),
                lambda: self.volume.link(ino, into, name),
            )  # fmt: skip

    async def _remove(self) -> None:
        parent, name = self._place()
        tag = child(self._nodes, parent, name)
        if tag is not None and not self._nodes[tag].names:
            remove = self.volume.rmdir if self._nodes[tag].is_directory else self.volume.unlink
            ino = await self._find(parent)
            await self._lookup(await self.volume.getattr(ino), name)
            story = f"remove {tag} as {parent}/{name!r}"
            await self._change(story, lambda nodes: named(nodes, (parent, name, None)), lambda: remove(ino, name))

    async def _rename(self) -> None:
        nodes, (parent, name), (into, new) = self._nodes, self._place(), self._place()
        tag, other = child(nodes, parent, name), child(nodes, into, new)
        if tag is None or tag == other or into in below(nodes, tag):
            return
        swap = other is not None and (nodes[tag].is_directory != nodes[other].is_directory or bool(nodes[other].names))
        if other is not None and parent in below(nodes, other):
            return
        old_ino, new_ino = await self._find(parent), await self._find(into)
        for ino, one in ((old_ino, name), (new_ino, new)):
            await self._lookup(await self.volume.getattr(ino), one)
        await self._change(
            f"{'swap' if swap else 'rename'} {tag} from {parent}/{name!r} to {into}/{new!r}",
            lambda nodes: named(nodes, (parent, name, other if swap else None), (into, new, tag)),
            lambda: self.volume.rename(old_ino, name, new_ino, new, RENAME_EXCHANGE * swap),
        )

    async def _chmod(self) -> None:
        tag, bits = self._tag(lambda mode: not stat.S_ISLNK(mode)) or HOME, self.rng.randrange(0o1000)
        ino, mode = await self._find(tag), stat.S_IFMT(self._nodes[tag].mode) | bits
        await self._change(
            f"chmod {tag}", lambda nodes: changed(nodes, tag, mode=mode), lambda: self.volume.setattr(ino, mode=bits)
        )

    async def _note(self) -> None:
        tag = self._tag(lambda mode: not stat.S_ISLNK(mode)) or HOME
        ino, drop = await self._find(tag), self._nodes[tag].xattr is not None and self.rng.random() < 0.5
        value = None if drop else self.rng.randbytes(self.rng.choice((4, 2000)))
        await self._change(
            f"xattr of {tag}", lambda nodes: changed(nodes, tag, xattr=value),
            lambda: self.volume.removexattr(ino, XATTR) if value is None else self.volume.setxattr(ino, XATTR, value),
        )  # fmt: skip

    # --- files that stay open while other things are done -------------------------------------------------------

    def _keep(self, tag: int, handle: Handle) -> None:
        self._open[tag] = handle
        self._closing.push_async_callback(self.volume.release, handle)

    async def _file(self) -> Optional[tuple[int, Handle]]:
        kept = [tag for tag, handle in self._open.items() if tag in self._nodes and handle.file.dead is None]
        tag = self.rng.choice(kept) if kept and self.rng.random() < 0.7 else self._tag(stat.S_ISREG)
        if tag is not None and tag not in kept:
            self._keep(tag, await self.volume.open(await self._find(tag), os.O_RDWR))
        return None if tag is None else (tag, self._open[tag])

    async def _write(self, how: Optional[int] = None) -> None:
        if (file := await self._file()) is None:
            return
        (tag, handle), data = file, self.rng.randbytes(self.rng.choice(LENGTHS))
        offset = self.rng.choice((0, len(self._nodes[tag].data), self.rng.randrange(10_000)))
        appends = offset == len(self._nodes[tag].data) and self.rng.random() < 0.5
        flags = os.O_RDWR | (os.O_APPEND * appends if how is None else how)

        def foretell(nodes: Nodes) -> Nodes:
            old = nodes[tag].data
            return changed(nodes, tag, data=laid(old, len(old) if flags & os.O_APPEND else offset, data))

        story = f"write {len(data)} at {offset} of {tag}, flags {flags}"
        self.garden.appending = bool(flags & os.O_APPEND)
        await self._change(story, foretell, lambda: self.volume.write(handle, offset, data, flags=flags))
        self.garden.appending = False

    async def _cut(self) -> None:
        if (file := await self._file()) is not None:
            (tag, handle), size = file, self.rng.choice((0, self.rng.randrange(10_000)))
            await self._change(
                f"cut {tag} at {size}", lambda nodes: changed(nodes, tag, data=cut(nodes[tag].data, size)),
                lambda: self.volume.setattr(handle.ino, size=size, handle=handle),
            )  # fmt: skip

    async def _close(self) -> None:
        if self._open:
            handle = self._open.pop(self.rng.choice(list(self._open)))
            await self.volume.flush(handle)
            await self.volume.release(handle)

    async def _sync(self) -> None:
        if (file := await self._file()) is not None:
            await self._sync_file(*file)

    async def _sync_file(self, tag: int, handle: Handle) -> None:
        """Up to its last change, with all that was done before."""
        states, number, sound = self._tree.states, self._tree.returned, self.since()
        sure = not self._tree.unsure and tag in states[number]
        while sure and number and tag in states[number - 1] and _same(states[number - 1], states[number], tag):
            number -= 1
        await self.volume.fsync(handle)
        if sure and sound():
            self.garden.counts["syncs judged"] += self._tree.synced(self.number, number)

    async def _sync_all(self) -> None:
        number, sound, sure = self._tree.returned, self.since(), not self._tree.unsure
        await self.volume.syncfs()
        if sure and sound() and not self._tree.unsure:
            self.garden.counts["syncs judged"] += self._tree.synced(self.number, number)


def _same(before: Nodes, after: Nodes, tag: int) -> bool:
    return before[tag] == after[tag] and look(before, tag) == look(after, tag)


class Garden(Site):
    """One tree."""

    MACHINE = Gardener
    machines: Sequence[Gardener]

    def __init__(self, rng: random.Random, nursery: trio.Nursery, harsh: bool) -> None:
        super().__init__(rng, nursery, harsh)
        self.tree = Tree({HOME: Node(stat.S_IFDIR | 0o755)}, self._refused)
        self.turn = trio.Lock()
        self.care = rng.choice((0.1, 0.5, 1.0))  # how often who gets the turn looks at all of it first
        self.solitary = rng.random() < 0.5  # most changes are made on one mount
        self.curiosity = rng.choice((0, 1, 4))
        self.frailty = rng.choice((0.0, 0.3))  # how often a turn ends with a mount that stops
        self._spare()
        self.machines = [self.MACHINE(self, wire) for wire in self.wires]
        self.appending = False  # or that has failed: an append in doubt is settled whenever that is possible
        self._tags = 0

    def _spare(self) -> None:
        """Take troubles away before the mounts are made, so that what is left can be judged."""
        if self.frailty:
            self.care, self.timeout_s = 1.0, REQUEST_TIMEOUT_S
            self.troubles = [self.take_servers_away] * self.rng.choice((0, 1))

    def new_tag(self) -> int:
        self._tags += 1
        return self._tags

    def changed(self, inos: Sequence[int], where: str) -> None:
        self.tree.arrived(durable.tree(self.world, self.home), self.refusals, where)
        self.counts["entries judged" if self.tree.followed else "entries not judged"] += 1

    def _refused(self) -> bool:
        return any(self.counts[trouble] for trouble in ("away", "epochs", "full"))

    def models(self) -> Iterable[Model]:
        return [self.tree]

    def given_up(self, machine: Machine, ino: int) -> None:
        if self.counts["full"]:  # else it has no name any more, or the survey finds that something is missing
            self.tree.unknown = self.tree.spoiled = True

    async def settle(self) -> None:
        await super().settle()
        for machine in self.machines:
            await machine.survey()
