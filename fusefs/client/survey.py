"""Files of a directory that are read in no order, as samples are for training: where they lie is learnt of all.

Which one is next cannot be told, and each costs two questions: what it consists of, and its bytes. Asked for many at
once, the first costs some thirty times less. So when a thirtieth of a directory had to be asked for, the rest is, a
stretch with each further one; who reads fewer causes nothing. Blocks on this host are then read without any question
(``shortcircuit``). Bytes are fetched only of files so small that the request is what costs, and where all would fit.
"""

from __future__ import annotations

import stat
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import trio

from fusefs.client import beginnings
from fusefs.client.blocks import ENTRY_COST, Blocks
from fusefs.client.newest import keep_newest
from fusefs.client.session import Session
from fusefs.client.tasks import dispensable
from metadata.api import Attr
from node.wire.errors import FsError
from node.wire.limits import BLOCK_BYTES_MAX, KIB

MISSES_MIN = 4  # who reads in order has fewer
SHARE = 30  # one in so many names of a directory
STRETCH = 64  # names
BLOCKS_MAX = 4  # at the beginning of each file; beside reading more than that, a question does not count
TINY_BYTES = 16 * KIB
CACHE_SHARE = 4  # a directory fits where it takes this part of the cache of blocks
DIRECTORIES_MAX = 4096


@dataclass(slots=True)
class _Directory:
    """How far one is known."""

    misses: int = 0  # files that had to be asked for
    after: bytes = b""  # the name behind which the next stretch begins
    passed: int = 0  # names
    asking: bool = False


class Survey:
    """Asking runs in ``nursery``, nobody waits for it."""

    def __init__(self, session: Session, blocks: Blocks, nursery: trio.Nursery) -> None:
        self._session = session
        self._blocks = blocks
        self._nursery = nursery
        self._directories: OrderedDict[int, _Directory] = OrderedDict()
        self._files = 0

    def reading(self, parent: int, name: bytes, attr: Attr) -> None:
        """A file is read that was not expected."""
        if not self._unknown(attr):
            return
        directory = self._directories.get(parent) or _Directory()
        keep_newest(self._directories, parent, directory, DIRECTORIES_MAX)
        directory.misses += 1
        names = self._session.leases.facts.size(parent) or 0
        if directory.asking or directory.misses < max(MISSES_MIN, names // SHARE):
            return
        others = [one for one in self._stretch(parent, directory, name) if one.ino != attr.ino and self._unknown(one)]
        if others:
            directory.asking = True
            self._nursery.start_soon(dispensable, self._ask, directory, others, self._fits(names, others))
        if directory.passed >= names:
            del self._directories[parent]

    def _unknown(self, attr: Attr) -> bool:
        return stat.S_ISREG(attr.mode) and attr.size > 0 and beginnings.known(self._session, attr, 1) is None

    def _stretch(self, parent: int, directory: _Directory, name: bytes) -> list[Attr]:
        """The next files, all the way round. At first those behind ``name``: who looks only at beginnings of large
        files may well do it in order."""
        entries = beginnings.around(self._session, parent, directory.after or name, STRETCH)
        directory.after = entries[-1][0] if entries else b""
        directory.passed += STRETCH
        return list(dict(entries).values())

    def _fits(self, names: int, sample: Sequence[Attr]) -> bool:
        """Whether the tiny files among so many names fit, if all are like these."""
        sample_bytes = sum([attr.size + ENTRY_COST for attr in sample if attr.size <= TINY_BYTES])
        return sample_bytes * names <= len(sample) * self._blocks.cache.bytes_max // CACHE_SHARE

    async def _ask(self, directory: _Directory, files: Sequence[Attr], fits: bool) -> None:
        try:
            found = await beginnings.ask(self._session, files, BLOCKS_MAX * BLOCK_BYTES_MAX)
        except FsError:
            return  # whoever reads a file asks for it
        finally:
            directory.asking = False
        self._files += len(found)
        fetched: dict[bytes, int] = {}
        located: dict[bytes, None] = {}
        for extents in found:
            if fits and sum([one.block_length for one in extents]) <= TINY_BYTES:
                fetched.update({one.block: one.block_length for one in extents})
            elif len(extents) <= BLOCKS_MAX:  # fragments are asked for together
                located.update({one.block: None for one in extents})
        self._blocks.bring(list(fetched.items()))
        self._blocks.short.expect(located)

    def statistics(self) -> dict[str, Any]:
        return {"files": self._files, "directories": len(self._directories)}
