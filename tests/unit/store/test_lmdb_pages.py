"""One bit in what LMDB says of its own pages, in a file without a seal: state and catalog are made anew at the start.

LMDB would lose rows without a word, go back by a commit, or fail in the same way after each start.
"""

from __future__ import annotations

import struct
from contextlib import closing
from pathlib import Path

import pytest

from metadata.store.disk import RealDisk
from metadata.store.engine_lmdb import LmdbEngine
from node.host.seal import unseal
from node.wire.errors import Code, FsError
from storage.catalog import LmdbCatalog, Summary
from storage.entry import Entry, State

ROW, LARGE_ROW = b"a small row", b"a large row"
PAGE_BYTES_AT = 40
FLIPS = {  # what the page holds (nothing: the first), where in it, which bit
    "version": (b"", 20, 0x04),
    "kind of the free list": (b"", 44, 0x04),
    "kind of the rows": (b"", 92, 0x04),
    "number of the commit": (b"", 145, 0x01),
    "number of a page": (ROW, 0, 0x10),
    "page that seems to be several": (ROW, 10, 0x04),
    "page that is not to be written": (ROW, 11, 0x80),
    "length of a large row": (LARGE_ROW, 13, 0x04),
}


def flip(path: Path, held: bytes, at: int, bit: int) -> None:
    assert unseal(path)  # as after a kill
    data = bytearray(path.read_bytes())
    (page_bytes,) = struct.unpack_from("=I", data, PAGE_BYTES_AT)
    for page in range(0, len(data), page_bytes) if held else [0]:
        if held in data[page : page + page_bytes]:  # also in the unused part of another: LMDB does not clear memory
            data[page + at] ^= bit
    path.write_bytes(data)


@pytest.mark.parametrize("what", FLIPS)
def test_a_state_is_damaged(tmp_path: Path, what: str) -> None:
    with closing(LmdbEngine(RealDisk(), f"{tmp_path}/state")) as engine:
        engine.put(b"small", ROW)
        engine.put(b"large", LARGE_ROW + bytes(40_000))
        engine.commit()
    flip(tmp_path / "state" / "state-00000001.mdb", *FLIPS[what])
    with pytest.raises(FsError) as refused:
        LmdbEngine(RealDisk(), f"{tmp_path}/state").close()
    assert refused.value.code is Code.STATE_DAMAGED


@pytest.mark.parametrize("what", ["version", "number of a page", "page that seems to be several"])
def test_a_catalog_is_begun_anew(tmp_path: Path, what: str) -> None:
    with closing(LmdbCatalog(tmp_path / "catalog")) as catalog:
        catalog.set(bytes(32), Entry(1, 100, 50, 50, 1, 1, State.LIVE))
        catalog.freeze(Summary(store=ROW))
        catalog.flush()
    flip(tmp_path / "catalog" / "data.mdb", *FLIPS[what])
    with closing(LmdbCatalog(tmp_path / "catalog")) as catalog:
        assert catalog.summary() == Summary()
