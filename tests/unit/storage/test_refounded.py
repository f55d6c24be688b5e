"""A chunk server that runs on while a member goes on alone, or is put back from a copy, with an older table."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import trio

from node.host import cluster
from storage import api
from storage.server.main import Place, Registration
from storage.server.orders import Orders
from tests.unit.storage.cluster import ChunkServer, chunk_servers
from tests.unit.storage.test_epochs import GROUPS, everywhere, put


def registered(one: ChunkServer) -> Registration:
    """With a volume that has moved every group in epoch 2."""
    place = Place(Mock(), Path(), cluster.ChunkServer(name="one", address=one.address), Path())
    registration = Registration(place, one.store, one.peers, one.table)
    registration.orders = Orders(one.healing, Mock())
    answer(registration, 1, 2, everywhere(2, 3))
    return registration


def answer(
    registration: Registration, founded_ns: int, epoch: int, rows: dict[int, Any], *orders: api.Order,
    went_back: bool = False,
) -> None:
    """A heartbeat to a leader whose rows have all changed in its epoch."""
    table, sent = api.PlacementTable(), registration.heartbeat()
    changed = tuple([api.GroupRow(number, epoch, servers) for number, servers in rows.items()])
    table.take(api.TableDifference((0, 0), api.place_of(epoch), epoch, GROUPS, changed))
    lacking = table.difference(sent.reached, GROUPS)
    reply = api.HeartbeatReply(
        1, 1, epoch, 1.0, orders=orders, table=lacking, founded_ns=founded_ns, went_back=went_back
    )
    registration.take(sent, reply)


async def test_it_takes_puts_by_the_older_table_and_still_says_that_it_has_known_a_later_one() -> None:
    async with chunk_servers() as (one,):
        registration = registered(one)
        for _ in range(2):
            answer(registration, 2, 1, everywhere(1, 2))
        reply = await put(one, 1)
        assert set(reply.codes) == {0} and reply.table is None
        assert registration.status().pg_epoch == 2


async def test_an_older_table_of_the_same_founding_is_taken_only_where_the_leader_has_made_sure() -> None:
    async with chunk_servers() as (one,):
        registration = registered(one)
        answer(registration, 1, 1, everywhere(1, 2))
        assert one.table.table.epoch == 2, "that leader may be a deposed one"
        answer(registration, 1, 1, everywhere(1, 2), went_back=True)
        answer(registration, 1, 1, everywhere(1, 2))
        reply = await put(one, 1)
        assert set(reply.codes) == {0} and reply.table is None
        assert registration.status().pg_epoch == 2


async def test_rows_and_orders_that_are_lost_do_not_pass_for_those_of_the_same_epoch() -> None:
    async with chunk_servers() as (one,):
        registration = registered(one)
        answer(registration, 1, 2, everywhere(2, 3), api.DropGroup(1, 0, GROUPS, 2))
        for _ in range(2):
            answer(registration, 2, 2, everywhere(1, 2))
        assert {row.servers for row in one.table.table.rows} == {(1, 2)}
        assert not one.healing.statistics()["orders"]


async def test_no_writer_is_told_of_its_table_while_no_leader_answers() -> None:
    """A mount may meet the member that has gone on alone sooner than the server does."""
    async with chunk_servers() as (one,):
        registration = registered(one)
        registration.heartbeat()
        assert (await put(one, 1)).table is not None, "the answer is on its way"
        registration.heartbeat()
        assert (await put(one, 1)).table is None
        answer(registration, 1, 2, everywhere(2, 3))
        assert (await put(one, 1)).table is not None


async def test_nor_after_a_time_in_which_it_could_send_no_heartbeat(mock_clock: trio.testing.MockClock) -> None:
    """Its disk has hung, or it was frozen, and it answers what has waited before it hears of the next leader."""
    mock_clock.rate = 1.0
    async with chunk_servers() as (one,):
        registration = registered(one)
        mock_clock.jump(60)
        registration.heartbeat()
        assert (await put(one, 1)).table is None
        answer(registration, 1, 2, everywhere(2, 3))
        assert (await put(one, 1)).table is not None
