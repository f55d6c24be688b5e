"""Blocks that several want at once, in pieces or in batches: each gets its bytes or its error, and nobody hangs."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from unittest import mock

import pytest
import trio

from fusefs.client.blocks import Blocks
from fusefs.client.fetching import Fetcher, Wanted
from node.wire.errors import Code, FsError
from node.wire.limits import MIB, PIECE_BYTES
from storage.api import name_block

PLAIN = Random(0).randbytes(2 * PIECE_BYTES + 100)
LARGE, A, B = name_block(PLAIN), name_block(b"a"), name_block(b"b")
STORED = {LARGE: PLAIN, A: b"a", B: b"b"}
TIMEOUT_S = 10.0


class Source(Fetcher):
    """Takes a second for each request. The next ones fail with ``errors``; a batch brings its first block only."""

    def __init__(self, *arguments: object, **options: object) -> None:
        super().__init__(*arguments, **options)
        self.errors: list[Code] = []
        self.servers = [1]

    def order(self, block: bytes) -> list[int]:
        return self.servers

    async def fetch(self, wanted: Wanted, deadline: float) -> bytes:
        assert wanted.offset + wanted.length <= wanted.block_length
        self.requests += 1
        await trio.sleep(1)
        if self.errors:
            raise FsError(self.errors.pop(0))
        return STORED[wanted.block][wanted.offset : wanted.offset + wanted.length]

    async def batch(self, server: int, blocks: Sequence[tuple[bytes, int]], deadline: float) -> dict[bytes, bytes]:
        return {blocks[0][0]: await self.fetch(Wanted(blocks[0][0], 0, 1, 1), 0.0)}


@pytest.fixture
async def blocks(nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> Blocks:
    monkeypatch.setattr("fusefs.client.blocks.Fetcher", Source)
    return Blocks(mock.Mock(), mock.Mock(), nursery, mock.Mock(), cache_bytes_max=MIB, timeout_s=TIMEOUT_S)


async def test_each_piece_is_kept_by_itself(blocks: Blocks, autojump_clock: object) -> None:
    for offset in (5, PIECE_BYTES + 5, PIECE_BYTES - 5, len(PLAIN) - 10, 50):
        assert await blocks.part(LARGE, offset, 10, len(PLAIN), TIMEOUT_S) == PLAIN[offset : offset + 10]
    assert blocks._fetcher.requests == 4


@pytest.mark.parametrize("servers", [[1], []], ids=["placed", "no table yet"])
async def test_a_block_that_is_wanted_twice_or_left_out_of_its_batch_comes_once(
    blocks: Blocks, servers: list[int], autojump_clock: object
) -> None:
    blocks._fetcher.servers = servers
    blocks.want([(A, 1), (A, 1), (B, 1)])
    assert [await blocks.whole(block, 1, TIMEOUT_S) for block in (A, B)] == [b"a", b"b"]
    assert blocks._fetcher.requests == 2


async def test_a_reader_that_joins_a_fetch_has_its_own_time(blocks: Blocks, autojump_clock: object) -> None:
    blocks._fetcher.errors = [Code.TIMEOUT]
    blocks.want([(A, 1)])
    with pytest.raises(FsError, match="did not come in time"):
        await blocks.whole(A, 1, 0.5)
    assert await blocks.whole(A, 1, TIMEOUT_S) == b"a"


@pytest.mark.parametrize("code", [Code.IO, Code.TIMEOUT])
async def test_a_failure_is_told_at_once_and_not_remembered(blocks: Blocks, code: Code, autojump_clock: object) -> None:
    blocks._fetcher.errors = [code]
    with pytest.raises(FsError) as caught:
        await blocks.whole(A, 1, TIMEOUT_S)
    assert caught.value.code is code and trio.current_time() == 1
    assert await blocks.whole(A, 1, TIMEOUT_S) == b"a"


async def test_few_blocks_are_fetched_on_suspicion_while_a_disk_is_crowded(
    blocks: Blocks, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """Each is a seek, behind those of all other mounts."""
    brought: list[int] = []

    async def batch(_server: int, wanted: Sequence[tuple[bytes, int]], _deadline: float) -> dict[bytes, bytes]:
        brought.append(len(wanted))
        await trio.sleep(len(wanted) * each_s)
        return {block: b"x" for block, _ in wanted}

    monkeypatch.setattr(blocks._fetcher, "batch", batch)
    for window, each_s in enumerate([0.01, 0.4, 0.4, 0.4, 0.01, 0.01, 0.01, 0.01, 0.01]):  # noqa: B007
        blocks.bring([(bytes([window, number]), 1) for number in range(64)])
        await trio.sleep(64 * each_s + 1)
    assert brought == [64, 64, 16, 4, 4, 8, 16, 32, 64]
