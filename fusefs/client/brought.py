"""What the service says of what the journal brought: it replaces what was foretold. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from fusefs.client.leases import Leases
from metadata import api
from node.wire.errors import Code

_OF_DATA = frozenset({api.Commit, api.PunchHole, api.SetAttr})


class Brought:
    """The newest words of the service on inodes that are, or just were, in the journal. ``differs`` is told where they
    are other than what was foretold."""

    def __init__(self, leases: Leases, differs: Callable[[int], object]) -> None:
        self._leases = leases
        self._differs = differs
        self._newest: dict[int, api.Attr] = {}
        self._stored: dict[int, int] = {}  # how much of them is stored, which later operations without data leave
        self._inexact: set[int] = set()  # what was not foretold to the bit

    def clear(self) -> None:
        self._newest.clear()
        self._stored.clear()
        self._inexact.clear()

    def take(self, ops: Sequence[api.Op], results: Sequence[api.Result], *, foretold: bool) -> None:
        """A part of the journal was executed. ``foretold`` false: by a file's own task, and how many commits that makes
        was not known before."""
        facts, newest = self._leases.facts, self._newest
        inos: list[int] = []
        for op, result in zip(ops, results):
            if type(result) is api.Failed and result.code == Code.OVERLOADED:
                break  # it comes again with the next part
            if type(op) is api.PutLocks:
                continue
            for ino in api.changed(op, result):
                inos.append(ino)
                newest.pop(ino, None)
            for attr in api.told(result):
                newest[attr.ino] = attr
                self._stored[attr.ino] = attr.stored
            if type(op) in _OF_DATA:
                facts.brought(op, result, foretold=foretold)
            if type(result) is api.Failed:
                break  # the others were not executed
        if foretold:  # so programs are shown the same as before, until ``differs``
            self._leases.arrived(dict.fromkeys(inos))
        else:
            self._inexact.update(inos)
            self._leases.changed(inos)

    def settled(self, ino: int) -> None:
        """The service knows everything of this inode: what it says is what was foretold, or better."""
        self._leases.brought(ino)
        attr = self._newest.pop(ino, None)
        stored = self._stored.pop(ino, None)
        inexact = ino in self._inexact
        self._inexact.discard(ino)
        record = self._leases.facts.peek(ino)
        if record is None or record.attr is None or ino in self._leases.changing:
            return
        if attr is None:
            if inexact:
                record.attr = None  # the service has to be asked
            elif stored is not None:
                self._leases.facts.put_stored(ino, stored)
            return
        if attr != record.attr:
            foretold, record.attr = record.attr, attr
            if record.layout is not None and record.layout.data_version == foretold.data_version:
                record.layout = replace(record.layout, data_version=attr.data_version)
            self._differs(ino)
