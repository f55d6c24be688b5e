"""For prefetching: which files follow in a directory, and the extents at the beginning of each."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Optional

from fusefs.client.session import Session
from metadata.api import Attr, Extent, Extents, GetExtents


def around(session: Session, parent: int, after: bytes, limit: int) -> list[tuple[bytes, Attr]]:
    """The entries of a directory behind a name, and then those at its beginning, where a lease tells them."""
    leases, now_s = session.leases, session.now_s()
    entries, end = leases.listing(parent, after, limit, now_s) or ([], False)
    if end and len(entries) < limit:
        entries += (leases.listing(parent, b"", limit - len(entries), now_s) or ([], True))[0]
    return entries


def known(session: Session, attr: Attr, end: int) -> Optional[Sequence[Extent]]:
    """The extents of a file before ``end``, where a lease tells them."""
    layout = session.leases.layout(attr.ino, 0, min(attr.size, end), session.now_s())
    return None if layout is None else layout[1]


async def ask(session: Session, files: Iterable[Attr], end: int) -> list[Sequence[Extent]]:
    """The same of these files, in one question; nothing of those that are gone. Raises as ``Session.read``."""
    queries = [GetExtents(attr.ino, 0, min(attr.size, end)) for attr in files]
    results = await session.read(*queries) if queries else ()
    return [result.extents for result in results if isinstance(result, Extents)]
