"""Blocks from chunk servers, verified, and a cache of their plaintext.

A block never changes, so what is cached is true for ever. Fetches of whole blocks are shared by all who want the
block and run in tasks of their own; a part of a block is fetched by whoever wants it, and so is a small one that lies
on this host.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Any, Optional

import trio

from fusefs.client.codec import Codec
from fusefs.client.fetching import TRY_TIMEOUT_S, Fetcher, Logged, Wanted
from fusefs.client.pace import BYTES_MAX, CALM
from fusefs.client.parts import Parts
from fusefs.client.placement import Placement
from metadata.api import Extents, Result
from node.wire.errors import Code, FsError
from node.wire.limits import BLOCK_BYTES_MAX, BY_PAGES_BYTES_MAX, KIB, MIB, PIECE_BYTES, SHORT_CIRCUIT_LOOP_BYTES
from node.wire.types import Buffer
from storage.api import name_block

log = logging.getLogger(__name__)

SMALL_BLOCK_BYTES = 64 * KIB  # at most: always fetched whole, and several in one request
BATCH_BLOCKS_MAX = 64
BATCH_BYTES_MAX = 2 * MIB  # of plaintext, in one request that nobody waits for yet
ENTRY_COST = 300  # bytes of bookkeeping for a cached block
FETCHES_AHEAD_MAX, AHEAD_BYTES_MAX = 4096, 256 * MIB  # whole blocks under way; beyond, nothing is fetched on suspicion
BRING_BLOCKS_MIN = 4  # that are fetched on suspicion at a time, however slow the servers are
PARTS_MAX = 4  # pieces of one block; then it comes whole: sparse readers lose 4 %, dense ones gain 40 % (measured)
PARTS_HERE_MAX = 8  # where it lies on this host, because the next piece costs less there
PIECES_HERE_BYTES = 1 * MIB  # for pieces of blocks on this host, which are kept apart from the cache


class BlockCache:
    """Plaintext of whole blocks, least recently used first out, within a budget of bytes."""

    def __init__(self, bytes_max: int) -> None:
        self._blocks: OrderedDict[bytes, Buffer] = OrderedDict()
        self.bytes_max = bytes_max
        self.bytes = 0
        self.hits = 0
        self.misses = 0

    def get(self, block: bytes) -> Optional[Buffer]:
        plain = self._blocks.get(block)
        if plain is None:
            self.misses += 1
            return None
        self.hits += 1
        self._blocks.move_to_end(block)
        return plain

    def __contains__(self, block: bytes) -> bool:
        return block in self._blocks

    def put(self, block: bytes, plain: Buffer) -> None:
        if block in self._blocks or len(plain) > self.bytes_max:
            return
        self._blocks[block] = plain
        self.bytes += len(plain) + ENTRY_COST
        while self.bytes > self.bytes_max:
            _, dropped = self._blocks.popitem(last=False)
            self.bytes -= len(dropped) + ENTRY_COST


class _Fetch:
    """A whole block under way, of ``length`` bytes."""

    def __init__(self, length: int) -> None:
        self.length = length
        self.done = trio.Event()
        self.plain: Optional[Buffer] = None
        self.error: Optional[FsError] = None


class Blocks:
    """Where plaintext comes from."""

    def __init__(
        self,
        placement: Placement,
        codec: Codec,
        nursery: trio.Nursery,
        logged: Logged,
        *,
        cache_bytes_max: int,
        timeout_s: float,
        short_circuit_bytes: int = 0,
    ) -> None:
        self._nursery = nursery
        self._timeout_s = timeout_s
        self._fetcher = Fetcher(placement, codec, nursery, logged, short_circuit_bytes=short_circuit_bytes)
        self.short = self._fetcher.short
        self._fetches: dict[bytes, _Fetch] = {}
        self._pieces_here = BlockCache(min(PIECES_HERE_BYTES, cache_bytes_max // 16) if self.short.on else 0)
        self.cache = BlockCache(cache_bytes_max - self._pieces_here.bytes_max)
        self._parts = Parts(self.cache.bytes_max // BLOCK_BYTES_MAX + 1)
        self._bring_max = FETCHES_AHEAD_MAX  # blocks
        self._stays = False  # the last small read was of a piece that had been read before

    def came(self, block: bytes, plain: bytes) -> None:
        """The bytes of a block came with an answer about extents."""
        if block not in self.cache and name_block(plain) == block:
            self.cache.put(block, plain)

    def _comes(self, block: bytes) -> bool:
        """Whether all of a block is here, or on its way."""
        return block in self.cache or block in self._fetches

    # --- on suspicion -----------------------------------------------------------------------------------------------

    def ahead(self, blocks: Sequence[tuple[bytes, int]]) -> None:
        """Fetch whole blocks (name, length) that a reader will come to, in this order.

        While the first of them is there or on its way, and only a few are not, more are waited for: one request
        brings several.
        """
        missing = [one for one in dict(blocks).items() if not self._comes(one[0])]
        if not missing:
            return
        if 2 * len(missing) < len(blocks) and missing[0] != blocks[0] and missing[-1] == blocks[-1]:
            return
        self._batches(self._affordable(missing))

    def bring(self, blocks: Sequence[tuple[bytes, int]]) -> None:
        """Fetch whole blocks (name, length) of several files, as far as not too many are under way."""
        missing = [one for one in dict(blocks).items() if not self._comes(one[0])]
        self._batches(self._affordable(missing[: self._bring_max]))

    def _batch_took(self, blocks: int, took_s: float) -> None:
        """Each block may be a seek, however small it is. Where many mounts have a disk seek for all that they will
        want, readers time out who would get their own blocks within a second."""
        if took_s <= CALM * TRY_TIMEOUT_S:
            self._bring_max = min(2 * self._bring_max, FETCHES_AHEAD_MAX)
        elif took_s >= TRY_TIMEOUT_S and blocks > BRING_BLOCKS_MIN:
            self._bring_max = max(min(self._bring_max, blocks // 4), BRING_BLOCKS_MIN)

    def _affordable(self, blocks: Sequence[tuple[bytes, int]]) -> Sequence[tuple[bytes, int]]:
        """The first of these, as many as may be under way: what somebody waits for should not wait for them."""
        blocks = blocks[: max(FETCHES_AHEAD_MAX - len(self._fetches), 0)]
        room_bytes = self._fetcher.pace.allowed(trio.current_time())
        if room_bytes == BYTES_MAX or (blocks and self.short.knows(blocks[0][0])):
            room_bytes = AHEAD_BYTES_MAX
        room_bytes -= sum([fetch.length for fetch in self._fetches.values()])
        until = 0
        while until < len(blocks) and blocks[until][1] <= room_bytes:
            room_bytes -= blocks[until][1]
            until += 1
        return blocks[:until]

    def again(self, results: Iterable[Result]) -> None:
        """These were asked for because who reads a file that others change comes back to it soon."""
        self.want([
            (extent.block, extent.block_length)
            for result in results if isinstance(result, Extents)
            for extent in result.extents[-BATCH_BLOCKS_MAX:] if extent.block_length <= SMALL_BLOCK_BYTES
        ])

    def want(self, blocks: Sequence[tuple[bytes, int]]) -> None:
        """Fetch whole blocks (name, length) that ``whole`` will be asked for in a moment: small ones of one server in
        one request, large ones side by side."""
        small: list[tuple[bytes, int]] = []
        for block, length in blocks:
            if self._comes(block):
                continue
            if length <= SMALL_BLOCK_BYTES:
                small.append((block, length))
            else:
                self._start(block, length)
        self._batches(small)

    def _batches(self, blocks: Sequence[tuple[bytes, int]]) -> None:
        """Ask for blocks that are not on their way, those of one server together."""
        batches: dict[int, list[tuple[bytes, int]]] = {}
        sizes: dict[int, int] = {}  # of each of them, in bytes
        for block, length in blocks:
            if block in self._fetches:
                continue  # named twice
            servers = self._fetcher.order(block)
            if not servers or (self.short.knows(block) and (length > SMALL_BLOCK_BYTES or len(blocks) == 1)):
                self._start(block, length)
                continue
            self._fetches[block] = _Fetch(length)
            server = next((one for one in servers if one in batches), servers[0])  # of its replicas one that is asked
            if server in batches and sizes[server] + length > BATCH_BYTES_MAX:
                self._nursery.start_soon(self._fetch_batch, server, batches.pop(server))
                server = servers[0]
            batch = batches.setdefault(server, [])
            sizes[server] = length + (sizes[server] if batch else 0)
            batch.append((block, length))
            if len(batch) == BATCH_BLOCKS_MAX:
                self._nursery.start_soon(self._fetch_batch, server, batches.pop(server))
        for server, batch in batches.items():
            self._nursery.start_soon(self._fetch_batch, server, batch)

    # --- for a reader -----------------------------------------------------------------------------------------------

    async def whole(self, block: bytes, length: int, deadline: float) -> Buffer:
        """Return the plaintext of a block. IO, with a log line that names it, when no server has it intact."""
        if length <= SHORT_CIRCUIT_LOOP_BYTES and self.short.knows(block) and not self._comes(block):
            plain = await self.short.read(block, 0, length)  # a task that others could share would cost as much
            if plain is not None:
                self.cache.put(block, plain)
                return plain
        while True:
            plain = self.cache.get(block)
            if plain is not None:
                return plain
            fetch = self._fetches.get(block)
            mine = fetch is None
            if fetch is None:
                fetch = self._start(block, length)
            with trio.move_on_at(deadline):
                await fetch.done.wait()
            if fetch.plain is not None:
                return fetch.plain
            if fetch.error is None:
                raise FsError(Code.TIMEOUT, f"block {block.hex()} did not come in time")
            if mine or fetch.error.code is not Code.TIMEOUT or trio.current_time() >= deadline:
                raise fetch.error.anew()

    async def part(
        self, block: bytes, offset: int, length: int, block_length: int, deadline: float, alone: bool = False
    ) -> Buffer:
        """Return part of the plaintext of a block; only the pieces that it touches travel, or only its pages.
        ``alone``: it is all that a read consists of, so no other part of its piece is likely to follow."""
        plain = self.cache.get(block)
        if plain is not None:
            self._parts.kept()
            return memoryview(plain)[offset : offset + length]
        if length == block_length or block in self._fetches:
            plain = await self.whole(block, block_length, deadline)
            return memoryview(plain)[offset : offset + length]
        wanted, index = Wanted(block, offset, length, block_length), offset // PIECE_BYTES
        if self.short.reads_pages(block, length):
            self._count_part(block, block_length, index)
        elif index == (offset + length - 1) // PIECE_BYTES:
            return await self._of_piece(wanted, index, alone and length <= BY_PAGES_BYTES_MAX, deadline)
        return await self._fetcher.fetch(wanted, deadline)

    async def _of_piece(self, wanted: Wanted, index: int, pages: bool, deadline: float) -> Buffer:
        """Return part of one piece. Another host is asked only for its ``pages``, unless readers stay in pieces.

        A piece is kept like a small block. Of those that lie on this host the last few only: the kernel has them too,
        and memory that was never used costs a sixth of the read."""
        block, start, here = wanted.block, index * PIECE_BYTES, self.short.knows(wanted.block)
        key, cache = block + index.to_bytes(1, "big"), self._pieces_here if here else self.cache
        piece = cache.get(key)
        stays = piece is not None or (not here and self._parts.was_last(block, index))
        stayed, self._stays = self._stays, stays
        if piece is None:
            whole = wanted._replace(offset=start, length=min(PIECE_BYTES, wanted.block_length - start))
            if not stays:
                self._count_part(block, wanted.block_length, index)
            sparse = pages and not (here or stays or stayed)
            piece = await self._fetcher.fetch(wanted._replace(pages=True) if sparse else whole, deadline)
            if len(piece) < whole.length:  # the pages; a server that has no checksums of them sends their piece
                return piece
            cache.put(key, piece)
        return memoryview(piece)[wanted.offset - start :][: wanted.length]

    def _count_part(self, block: bytes, block_length: int, index: int) -> None:
        """Where a block is read often enough to stay in the cache, have the whole of it come."""
        count = PARTS_HERE_MAX if self.short.knows(block) else PARTS_MAX
        if self._parts.often(block, index, count) and self._affordable([(block, block_length)]):
            self._parts.comes(block)
            self._start(block, block_length)

    # --- whole blocks under way -------------------------------------------------------------------------------------

    def _start(self, block: bytes, length: int) -> _Fetch:
        fetch = self._fetches[block] = _Fetch(length)
        self._nursery.start_soon(self._fetch_whole, fetch, block, length)
        return fetch

    async def _fetch_whole(self, fetch: _Fetch, block: bytes, length: int) -> None:
        try:
            deadline = trio.current_time() + self._timeout_s
            self._finish(block, await self._fetcher.fetch(Wanted(block, 0, length, length), deadline))
        except FsError as error:
            fetch.error = error
        except Exception:  # a bug costs this read, not the mount
            log.exception("the fetch of block %s failed unexpectedly", block.hex())
            fetch.error = FsError(Code.IO, f"block {block.hex()}: the fetch failed unexpectedly")
        finally:
            if self._fetches.get(block) is fetch:
                del self._fetches[block]
            fetch.done.set()

    async def _fetch_batch(self, server: int, batch: Sequence[tuple[bytes, int]]) -> None:
        """Fetch blocks in one request; what does not come that way is fetched one by one, from anywhere."""
        left = dict(batch)
        try:
            if len(batch) > 1:
                began_s = trio.current_time()
                for block, plain in (await self._fetcher.batch(server, batch, began_s + self._timeout_s)).items():
                    self._finish(block, plain)
                    del left[block]
                self._batch_took(len(batch), trio.current_time() - began_s)
        except Exception:
            log.exception("a fetch of %d blocks failed unexpectedly", len(left))
        finally:
            for block, length in left.items():
                self._nursery.start_soon(self._fetch_whole, self._fetches[block], block, length)

    def _finish(self, block: bytes, plain: Buffer) -> None:
        fetch = self._fetches.pop(block)
        fetch.plain = plain
        self.cache.put(block, plain)
        fetch.done.set()

    def statistics(self) -> dict[str, Any]:
        return {
            "cache_bytes": self.cache.bytes + self._pieces_here.bytes,
            "cache_bytes_max": self.cache.bytes_max + self._pieces_here.bytes_max,
            "cache_hits": self.cache.hits + self._pieces_here.hits,
            "cache_misses": self.cache.misses + self._pieces_here.misses,
            "fetching": len(self._fetches),
            **self._fetcher.statistics(),
        }
