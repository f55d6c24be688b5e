"""Questions about names of a directory that only this mount changes, while it does.

An answer lacks what the journal has not brought yet. But each name that was changed here is known here, for as long as
the directory has been leased exclusively, so what the service says of all *other* names holds, and nobody has to wait
for the journal first. Else a program that adds files to a directory which was never listed would have each file's name
looked up by a question that waits for the log entry of the file before.

Nor need a listing wait that is only fetched ahead, where no name of the directory is in the journal, whoever else has a
lease on it. Asked again whenever a file in it was changed meanwhile, it would not come while all of them are changed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Optional

from msgspec.structs import replace

from fusefs.client.journal import Journal
from fusefs.client.learning import subjects
from fusefs.client.leases import Leases, Ticket
from metadata import api

PENDING_MAX = 1024  # inodes changed here and not brought; with more, the journal goes first


def older(
    leases: Leases, journal: Journal, ticket: Ticket, queries: Sequence[api.Query], results: Sequence[api.Result]
) -> list[int]:
    """The inodes of which answers lack what was changed here by right of exclusive leases."""
    if not journal and not leases.changed_since(ticket):
        return []
    return [ino for ino in subjects(queries, results) if journal.concerns((ino,)) or leases.overtaken(ticket, ino)]


def renewed(
    results: Sequence[api.Result], late: set[int], newest: Callable[[api.Attr], api.Attr]
) -> tuple[api.Result, ...]:
    """Results with the ``newest`` attributes in place of those that they are ``late`` for. The mount would take an
    older size or mode for a change by others."""

    def fitting(attr: api.Attr) -> api.Attr:
        return newest(attr) if attr.ino in late else attr

    def renew(result: api.Result) -> api.Result:
        if isinstance(result, api.Entries):
            entries = [replace(entry, attr=entry.attr and fitting(entry.attr)) for entry in result.entries]
            return replace(result, entries=tuple(entries))
        return replace(result, attr=fitting(result.attr)) if isinstance(result, api.AttrResult) else result

    return tuple(map(renew, results))


class Merging:
    """One question that need not wait. What it says of the inodes in ``pending`` is older than what is known here.
    ``owned``: names that are changed here meanwhile are known, so the answer serves all the same."""

    __slots__ = ("_leases", "_journal", "_directory", "_pending", "_owned")

    def __init__(self, leases: Leases, journal: Journal, directory: int, pending: set[int], *, owned: bool) -> None:
        self._owned = owned
        self._leases = leases
        self._journal = journal
        self._directory = directory
        self._pending = pending

    def older(self, ticket: Ticket, results: Sequence[api.Result]) -> list[int]:
        """The inodes that the answer speaks of and that were changed here: the journal has to go first after all."""
        inos = [result.attr.ino for result in results if isinstance(result, api.AttrResult)]
        if not self._owned:
            inos.append(self._directory)
        return [ino for ino in inos if ino in self._pending or self._leases.overtaken(ticket, ino)]

    def known(self, reply: api.ReadReply) -> api.ReadReply:
        """A listing without the attributes of what is changed here. Of the directory the answer counts as overtaken:
        where the names that were changed here have been forgotten meanwhile it must not be taken for all there is."""
        self._pending.update(self._journal.inos())  # the question may have waited before it was sent
        if self._directory in self._pending:
            self._leases.arrived((self._directory,))
        results = [self._without(result) if isinstance(result, api.Entries) else result for result in reply.results]
        return replace(reply, results=tuple(results))

    def _without(self, page: api.Entries) -> api.Entries:
        if self._pending.isdisjoint([entry.ino for entry in page.entries]):
            return page
        entries = [replace(entry, attr=None) if entry.ino in self._pending else entry for entry in page.entries]
        return replace(page, entries=tuple(entries))


def merging(
    leases: Leases, journal: Journal, queries: Sequence[api.Query], now_s: float, *, listing: bool
) -> Optional[Merging]:
    """How to ask without waiting for the journal; None: it has to go first. A ``listing`` is wanted for what it teaches
    only: what is returned may lack names that were made here."""
    if len(queries) != 1:
        return None
    query = queries[0]
    if isinstance(query, api.Lookup) and query.name not in (b".", b".."):
        directory = query.parent
    elif listing and isinstance(query, api.ReadDir):
        directory = query.ino
    else:
        return None
    record = leases.owned(directory, now_s)
    owned = record is not None and not record.complete
    if isinstance(query, api.Lookup):
        if record is None or record.complete or query.name in record.names:
            return None
    elif not owned and journal.concerns((directory,)):
        return None
    pending = journal.inos()
    return Merging(leases, journal, directory, set(pending), owned=owned) if len(pending) <= PENDING_MAX else None
