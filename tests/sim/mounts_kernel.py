"""One machine of the simulated mounts below its mount: the connection to the leader, and what the kernel believes."""

from __future__ import annotations

import stat
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Optional

import trio

from fusefs.client.handles import Handle
from fusefs.client.options import ClientOptions
from fusefs.client.volume import Volume
from fusefs.mount.pages import LOOK_S, PAGES_S, READ_S
from metadata import api
from node.wire.errors import Code, FsError
from tests.unit.client.test_leases import META, Call, Link
from tests.unit.client.world import Reply, _roundtrip

if TYPE_CHECKING:
    from tests.sim.troubles import Troubled

FORGET_S = (0.0, 0.001, 0.01, 0.2)  # how long a kernel may take to forget something

Sent = tuple[float, int, object]  # when it arrives, how often the connection had broken, and what


class Calls:
    """Those that wait for answers by one connection."""

    def __init__(self) -> None:
        self._scopes: list[trio.CancelScope] = []

    @contextmanager
    def one(self) -> Iterator[None]:
        """What is awaited within this ends, without an error, at ``cancel``."""
        with trio.CancelScope() as scope:
            self._scopes.append(scope)
            try:
                yield
            finally:
                self._scopes.remove(scope)

    def cancel(self) -> None:
        for scope in self._scopes:
            scope.cancel()


class Wire(Link):
    """One mount's way to the service. What a member sends is delivered in the order in which it was sent. Recalls are
    looked at on arrival and answers some time later; by a mount that is stopped, when it goes on."""

    def __init__(self, truth: Troubled, number: int) -> None:
        super().__init__(truth, number)
        self.stopped_until_s = 0.0
        self.away_until_s = 0.0  # chunk servers are, for this mount: its journal has to wait
        self.silent_until_s = 0.0  # the mount runs, and nothing passes
        self._breaks = 0  # of the connection
        self._calls = Calls()
        self._channels: dict[int, trio.MemorySendChannel[Sent]] = {}  # by member

    def make_volume(self, options: ClientOptions) -> Volume:
        for member in self.truth.members.callers(self):
            self._channels[member], coming = trio.open_memory_channel[Sent](1_000_000)
            self.truth.nursery.start_soon(self._deliver, member, coming)
        return super().make_volume(options)

    async def _deliver(self, member: int, coming: trio.MemoryReceiveChannel[Sent]) -> None:
        async for at_s, breaks, what in coming:
            await trio.sleep_until(at_s)
            await self._passing()
            if breaks != self._breaks:
                continue
            if isinstance(what, trio.Event):
                what.set()
            else:
                assert self.volume is not None
                self.volume.pushed(member, what)

    def sent(self, message: Any, member: int) -> None:
        """A member sends something: an Event stands for an answer."""
        if self.connected:
            self._channels[member].send_nowait((self.arrival_s(member), self._breaks, message))

    def cut(self) -> None:
        """The connection breaks, with all that is on its way, until it is ``connected`` again."""
        self.connected = False
        self._breaks += 1
        self._calls.cancel()

    async def _passing(self) -> None:
        while not self.runs or trio.current_time() < self.silent_until_s:
            await trio.sleep_until(max(self.stopped_until_s, self.silent_until_s))

    async def running(self) -> None:
        """Return when the mount is not stopped."""
        if not self.runs:
            await trio.sleep_until(self.stopped_until_s)
            await self.running()  # it may have been stopped for longer

    @property
    def runs(self) -> bool:
        return trio.current_time() >= self.stopped_until_s

    async def call(self, request: Any, data: Any = (), *, timeout_s: float, member: int = 1) -> Reply:
        if self.connected:
            with self._calls.one():
                return await self._call(_roundtrip(META, request), timeout_s, member)
        await trio.sleep(min(timeout_s, 0.05))
        await self.running()
        raise FsError(Code.UNREACHABLE, "cut off")

    async def _call(self, request: Any, timeout_s: float, member: int) -> Reply:
        with trio.move_on_after(timeout_s):
            await trio.sleep(self.lag_s())
            if isinstance(request, api.Submit) and request.journal:
                await trio.sleep_until(self.away_until_s)
            await self._passing()
            call = Request(request, self, member, trio.current_effective_deadline())
            self.truth.serve(call)
            await call.arrived.wait()
            await trio.sleep(self.lag_s())
            await self.running()
            return self.answer_to(call)
        raise FsError(Code.TIMEOUT, "no answer")


class Request(Call):
    """One request at the leader; its answer has its place among all that is sent to the mount."""

    def __init__(self, request: Any, wire: Wire, member: int, deadline: float) -> None:
        super().__init__(request, wire.peer, member)
        self._deadline = deadline
        self.arrived = trio.Event()
        self._wire = wire

    @property
    def expired(self) -> bool:
        return trio.current_time() >= self._deadline

    def reply(self, body: Any) -> None:
        super().reply(body)
        self._wire.sent(self.arrived, self.member)

    def fail(self, error: FsError) -> None:
        super().fail(error)
        self._wire.sent(self.arrived, self.member)


class Kernel:
    """What the kernel of one machine believes because its mount has said so."""

    def __init__(self, wire: Wire, volume: Volume) -> None:
        self._wire = wire
        self._volume = volume
        self._attrs: dict[int, tuple[int, float]] = {}  # file -> atime, until when it is believed
        self._sizes: dict[int, int] = {}  # and its size with it
        self._names: dict[tuple[int, bytes], tuple[int, float]] = {}
        self._mapped: dict[int, int] = {}  # file -> atime, believed until it is forgotten
        self._changing: set[int] = set()
        self._versions: dict[int, int] = {}  # file -> data version, told last
        self._pages: dict[int, tuple[int, int]] = {}  # file -> data version told when they were read, what is in it
        self._writes = 0
        self._filled: dict[int, int] = {}  # file -> what programs see in a page of it that they have mapped
        self._held: dict[int, int] = {}  # file -> reads under way for such a page
        self.lingers = False  # it takes a while to say that it has forgotten, and programs fault meanwhile

    def attr(self, ino: int) -> Optional[int]:
        value, until_s = self._attrs.get(ino, (0, 0.0))
        return value if trio.current_time() < until_s else None

    def size(self, ino: int) -> int:
        """What is believed along with ``attr``."""
        return self._sizes.get(ino, 0)

    def name(self, key: tuple[int, bytes]) -> Optional[int]:
        ino, until_s = self._names.get(key, (0, 0.0))
        return ino if trio.current_time() < until_s else None

    def mapped(self) -> dict[int, int]:
        """What programs see in their memory. Where the mount was stopped for too long that may be old (rule 6)."""
        leased = trio.current_time() < self._volume._session.leases.until_s
        return self._mapped if leased and self._wire.runs else {}

    def filled(self) -> dict[int, int]:
        """The same of the contents of files."""
        leased = trio.current_time() < self._volume._session.leases.until_s
        return self._filled if leased and self._wire.runs else {}

    async def fill(self, ino: int, read: Callable[[], Awaitable[int]]) -> int:
        """A program looks at a page that it has mapped. Until the mount has answered it is locked."""
        writes = self._writes
        self._held[ino] = self._held.get(ino, 0) + 1
        try:
            value = await read()
            if writes == self._writes:
                self._filled[ino] = value
            return value
        finally:
            self._held[ino] -= 1

    def stores(self, ino: int, value: int) -> None:
        """A program changes such a page."""
        self.writes(ino)
        self._filled[ino] = value

    def told(self, attr: api.Attr, *, new: bool = True) -> None:
        """The mount answers with attributes now; in answers about what the kernel knew they are given no time."""
        left_s = self._volume.leased.attr_left_s(attr)
        self._attrs[attr.ino] = attr.atime_ns, trio.current_time() + (left_s if new else 0.0)
        self._sizes[attr.ino] = attr.size if stat.S_ISREG(attr.mode) else 0
        self._versions[attr.ino] = attr.data_version
        if left_s > 0 and attr.ino not in self._changing:
            self._mapped[attr.ino] = attr.atime_ns

    def named(self, parent: int, name: bytes, ino: int) -> None:
        """It answers what a name means."""
        self._names[parent, name] = ino, trio.current_time() + self._volume.leased.name_left_s(parent, name, ino)

    @contextmanager
    def changing(self, ino: int) -> Iterator[None]:
        """A program changes a file, under its lock: what is mapped here is changed with it, also what others map
        meanwhile."""
        self._mapped.pop(ino, None)
        self._changing.add(ino)
        try:
            yield
        finally:
            self._changing.remove(ino)

    def data(self, ino: int) -> Optional[int]:
        """What is in a file, where its attributes are believed or were told just now."""
        version, value = self._pages.get(ino, (0, 0))
        return value if version and version == self._versions.get(ino) else None

    def asks(self, ino: int) -> tuple[int, int]:
        """A program asks for what is in a file: the version that was told last, and how often programs have written."""
        return self._versions.get(ino, 0), self._writes

    def reads(self, ino: int, asked: tuple[int, int], value: int) -> None:
        """It was answered; a write meanwhile waited for that, and came after it."""
        if asked[1] == self._writes:
            self._pages[ino] = asked[0], value

    def writes(self, ino: int) -> None:
        self._writes += 1
        self._pages.pop(ino, None)
        self._filled.pop(ino, None)

    def renames(self, *keys: tuple[int, bytes]) -> None:
        for key in keys:
            self._names.pop(key, None)

    async def _pass(self) -> None:
        await trio.sleep(self._wire.truth.rng.choice(FORGET_S))
        await self._wire.running()

    async def forget(self, inos: Collection[int]) -> None:
        await self._pass()
        for ino in inos:
            end_s = trio.current_time() + READ_S
            while self._held.get(ino) and trio.current_time() < end_s:  # noqa: ASYNC110
                await trio.sleep(LOOK_S)
            if self._held.get(ino):
                self._writes += 1  # it goes on without that page, which is dropped when it comes
            self._filled.pop(ino, None)
            self._attrs.pop(ino, None)
            self._mapped.pop(ino, None)
            self._pages.pop(ino, None)
        self.renames(*[key for key in self._names if key[0] in inos])
        if self.lingers:
            await self._pass()

    async def forget_all(self) -> None:
        await self._pass()
        self._attrs.clear()
        self._names.clear()
        self._mapped.clear()
        self._pages.clear()
        self._filled.clear()
        self._writes += 1

    def yields(self, ino: int) -> bool:
        return self.expire((ino,)) and ino not in self._filled and not any(key[0] == ino for key in self._names)

    def expire(self, inos: Collection[int], names: Collection[tuple[int, bytes]] = ()) -> bool:
        for ino in inos:
            self._attrs.pop(ino, None)
        believed = any(self.name(name) is not None for name in names)  # also that there is none
        return not believed and not any(ino in self._mapped for ino in inos)


class MappingKernel(Kernel):
    """One in which programs change mapped pages. It writes them back when they say so, or before it forgets them."""

    def __init__(self, wire: Wire, volume: Volume) -> None:
        super().__init__(wire, volume)
        self._changed: dict[int, tuple[Handle, int, bytes]] = {}  # file -> through what, where, the page
        self._writing: dict[int, trio.Event] = {}
        self._through: dict[int, tuple[Handle, float]] = {}  # file -> through what the mount has a page, since when
        self.refused: dict[Handle, FsError] = {}  # what the next msync(2) tells

    def changes(self, handle: Handle, offset: int, page: bytes) -> None:
        self._changed[handle.ino] = handle, offset, page

    async def write_back(self, ino: int) -> None:
        if ino in self._writing:
            await self._writing[ino].wait()
        if ino in self._changed:
            done = self._writing[ino] = trio.Event()
            self._wire.truth.nursery.start_soon(self._write, *self._changed.pop(ino))
            await done.wait()

    async def _write(self, handle: Handle, offset: int, page: bytes) -> None:
        await self._wire.running()
        self._through[handle.ino] = handle, trio.current_time()
        try:
            await self._volume.write(handle, offset, page, paged=True)
        except FsError as error:
            self.refused[handle] = error
        finally:
            del self._through[handle.ino]
            self._writing.pop(handle.ino).set()

    def writes_in_vain(self, ino: int, timeout_s: float) -> bool:
        """Whether it is writing a page back through an open file that has ended, or has waited so long behind
        appends, or for room where the reserve cannot take it."""
        if ino not in self._through:
            return False
        handle, began_s = self._through[ino]
        late = trio.current_time() >= began_s + timeout_s
        file = handle.file
        appending = file.append_base is not None and bool(file.dirty)
        reserve = self._volume._unwritten.has_reserve and not file.recalls and file.append_base is None
        return file.dead is not None or (late and (appending or not (reserve or self._volume.has_room())))

    async def forget(self, inos: Collection[int]) -> None:
        await super().forget(inos)
        with trio.move_on_after(PAGES_S):
            for ino in inos:
                await self.write_back(ino)

    async def forget_all(self) -> None:
        await super().forget_all()
        await self.forget(list(self._changed))

    def yields(self, ino: int) -> bool:
        return super().yields(ino) and ino not in self._changed
