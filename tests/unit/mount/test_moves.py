"""A directory that another mount has given another parent does not stay in doubt."""

from __future__ import annotations

import stat
from unittest import mock

import pytest
import trio
from msgspec.structs import fields

from fusefs.mount.moves import AGAIN_S, THREADS_MAX, Moves
from fusefs.mount.whereabouts import Whereabouts
from metadata.api import Attr

OLD, NEW, INO, THREAD = 2, 3, 4, 100


class Idle:
    pid = 1

    async def look_up(self, parent: int, name: bytes) -> bool:
        raise AssertionError("nobody has begun a call once more")


def directory(ino: int) -> Attr:
    return Attr(**{field.name: 0 for field in fields(Attr)} | {"ino": ino, "mode": stat.S_IFDIR})


@pytest.mark.parametrize("then", ["gone", "late", "crowd"])
async def test_it_has_arrived_where_no_call_is_begun_once_more(then: str, autojump_clock: object) -> None:
    whereabouts = Whereabouts()
    moves = Moves(whereabouts, Idle())
    attr = directory(INO)
    whereabouts.told(OLD, b"d", attr)
    for thread in range(THREAD, THREAD + (THREADS_MAX if then == "crowd" else 2)):
        assert moves.strayed(thread, NEW, INO)
        moves.expect(thread, (NEW, b"d"))
        whereabouts.told(NEW, b"d", attr)
    if then != "crowd":
        await trio.sleep(AGAIN_S)
    if then == "late":
        await moves.follow(THREAD, NEW)
        assert not whereabouts.elsewhere(INO, NEW)
    assert not moves.strayed(THREAD, NEW, INO)


async def test_it_has_not_arrived_where_a_second_try_has_found_it(autojump_clock: object) -> None:
    """A rename has met two, and failed. Else every later one would fail too."""
    whereabouts = Whereabouts()
    moves = Moves(whereabouts, mock.AsyncMock(pid=1))
    for ino, name in (INO, b"d"), (INO + 1, b"e"):
        whereabouts.told(OLD, name, directory(ino))
        moves.expect(THREAD, (NEW, name))
        whereabouts.told(NEW, name, directory(ino))
        if ino == INO:
            await moves.follow(THREAD, NEW)
    await trio.sleep(AGAIN_S)
    assert not moves.strayed(THREAD + 1, NEW, INO) and moves.strayed(THREAD + 1, NEW, INO + 1)
