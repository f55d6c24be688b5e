"""What the service says of what the journal brought: it replaces what was foretold. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from fusefs.client.leases import Leases
from fusefs.client.newest import keep_newest
from metadata import api
from node.wire.errors import Code
from node.wire.limits import RESULT_WINDOW

_OF_DATA = frozenset({api.Commit, api.PunchHole, api.SetAttr})
BESIDE_MAX = RESULT_WINDOW  # files; no more requests are ever without an answer
COMMITTED_MAX = 4096  # files


class Brought:
    """The newest words of the service on inodes that are, or just were, in the journal. ``differs`` is told where they
    are other than what was foretold."""

    def __init__(self, leases: Leases, differs: Callable[[int], object]) -> None:
        self._leases = leases
        self._differs = differs
        self._newest: dict[int, api.Attr] = {}
        self._stored: dict[int, int] = {}  # how much of them is stored, which later operations without data leave
        self._inexact: set[int] = set()  # what was not foretold to the bit
        self._committed: OrderedDict[int, api.Attr] = OrderedDict()  # what the last commits of files have returned
        self._answers = 0
        self._beside: dict[int, int] = {}  # files whose own tasks have sent last -> the last answer about them

    def clear(self) -> None:
        self._newest.clear()
        self._stored.clear()
        self._inexact.clear()
        self._committed.clear()

    def sending(self, ops: Sequence[api.Op], *, foretold: bool) -> int:
        """A part of the journal is sent for the first time; return what ``take`` has to be told as ``sent``.

        A file's own task sends whatever batch is under way, and the two may be answered in another order than they were
        executed in, as where one answer is lost. So of two that overlap neither is the newest word on that file."""
        for ino in () if foretold else api.named(ops[0]):
            self._beside[ino] = self._beside.pop(ino, 0)
            if len(self._beside) > BESIDE_MAX:
                del self._beside[next(iter(self._beside))]
        return self._answers

    def crossed(self, inos: Iterable[int]) -> None:
        """The service has answered a change of these that was no part of the journal: the same holds of that."""
        self._answers += 1
        for ino in self._beside.keys() & inos:
            self._beside[ino] = self._answers

    def take(self, ops: Sequence[api.Op], results: Sequence[api.Result], sent: int, *, foretold: bool) -> None:
        """A part of the journal was executed. ``foretold`` false: by a file's own task, and how many commits that makes
        was not known before."""
        facts, newest = self._leases.facts, self._newest
        self._answers += 1
        inos: list[int] = []
        for op, result in zip(ops, results):
            if type(result) is api.Failed and result.code in (Code.OVERLOADED, Code.BUSY):
                break  # it comes again with the next part
            if type(op) is api.PutLocks:
                continue
            for ino in api.changed(op, result):
                inos.append(ino)
                newest.pop(ino, None)
            for attr in api.told(result):
                newest[attr.ino] = attr
                self._stored[attr.ino] = attr.stored
            if type(result) is api.Committed:
                keep_newest(self._committed, result.attr.ino, result.attr, COMMITTED_MAX)
            if type(op) in _OF_DATA:
                facts.brought(op, result, foretold=foretold)
            if type(result) is api.Failed:
                break  # the others were not executed
        for ino in self._beside.keys() & inos if self._beside else ():
            if self._beside[ino] > sent:
                newest.pop(ino, None)
                self._inexact.add(ino)
            self._beside[ino] = self._answers
        if foretold:  # so programs are shown the same as before, until ``differs``
            self._leases.arrived(dict.fromkeys(inos))
        else:
            self._inexact.update(inos)
            self._leases.changed(inos)

    def committed(self, attr: api.Attr) -> api.Attr:
        """Attributes that the service has told, or those that a later commit has returned."""
        newest = self._committed.get(attr.ino, attr)
        return newest if newest.version > attr.version else attr

    def settled(self, ino: int) -> None:
        """The service knows everything of this inode: what it says is what was foretold, or better."""
        self._leases.brought(ino)
        attr = self._newest.pop(ino, None)
        stored = self._stored.pop(ino, None)
        inexact = ino in self._inexact
        self._inexact.discard(ino)
        record = self._leases.facts.peek(ino)
        if record is None:
            return
        foretold, layout = record.attr, record.layout
        if foretold is None or ino in self._leases.changing or (attr is None and inexact):
            record.attr = None  # the service has to be asked
            self._leases.facts.put_layout(ino, None)  # whose version may be ahead, and that of the next change
        elif attr is None:
            if stored is not None:
                self._leases.facts.put_stored(ino, stored)
        elif attr != foretold:
            record.attr = attr
            if layout is not None:
                same = layout.data_version == foretold.data_version
                self._leases.facts.put_layout(ino, replace(layout, data_version=attr.data_version) if same else None)
            self._differs(ino)
