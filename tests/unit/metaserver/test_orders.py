"""The order book: what is repeated, and what is told anew."""

from __future__ import annotations

import pytest

from metadata.server.orders import OrderBook
from node.wire.limits import HEAL_GROUPS_PER_SERVER_MAX
from storage.api import DropGroup, DropReport, GroupReport, SyncGroup


def test_a_group_that_a_late_put_reached_is_dropped_again() -> None:
    book = OrderBook(3)
    book.drop({(7, 5): 18}, 64, 20)
    (first,) = book.orders_for(7, 64)
    assert isinstance(first, DropGroup)
    book.drop({(7, 5): 18}, 64, 21)
    assert book.orders_for(7, 64) == (first,)
    book.reported(7, [DropReport(first.order, 5, 64, 20, 4)])
    assert book.orders_for(7, 64) == (first,)
    book.reported(7, [DropReport(first.order, 5, 64, 20, 0)])
    assert book.orders_for(7, 64) == ()
    book.drop({(7, 5): 18}, 64, 21)
    (second,) = book.orders_for(7, 64)
    assert isinstance(second, DropGroup) and second.order > first.order and second.pg_epoch == 21
    book.drop({}, 64, 21)
    assert book.orders_for(7, 64) == ()


def test_a_drop_is_ordered_anew_when_the_row_has_changed() -> None:
    book = OrderBook(3)
    book.drop({(7, 5): 18}, 64, 20)
    (first,) = book.orders_for(7, 64)
    book.drop({(7, 5): 22}, 64, 23)
    assert book.orders_for(7, 64) == (DropGroup(first.order + 1, 5, 64, 23),)


def test_a_reading_counts_only_for_the_row_that_it_was_ordered_for() -> None:
    book = OrderBook(3)
    book.want([(7, 5, 20, frozenset({8}))])
    (order,) = book.orders_for(7, 64)
    book.reported(7, [GroupReport(order.order, 5, 64, 20, True, 0, 0, 0, 10, 0, b"", 0)])
    assert book.read_by(5, 20, (7, 8)) == {7: {8}} and not book.read_by(5, 21, (7, 8))


def test_a_report_that_comes_twice_counts_once() -> None:
    book = OrderBook(3)
    book.want([(7, 5, 20, frozenset({8}))])
    (order,) = book.orders_for(7, 64)
    assert isinstance(order, SyncGroup)
    for complete, pulled in ((False, 3), (False, 9), (True, 10), (True, 10)):
        book.reported(7, [GroupReport(order.order, 5, 64, 20, complete, 0, 0, pulled, 10, 0, b"", 0)])
    assert book.pulled == 10


@pytest.mark.parametrize("together", [False, True])
def test_who_is_still_reading_a_large_group_does_not_begin_again(together: bool) -> None:
    book, wanted = OrderBook(3), [(7, 5, 20, frozenset({8})), (8, 5, 20, frozenset({7}))]

    def finish(server: int) -> None:
        (order,) = book.orders_for(server, 64)
        book.reported(server, [GroupReport(order.order, 5, 64, 20, True, 0, 0, 0, 10, 0, b"", 0)])

    def again() -> set[int]:
        book.again(5, (7, 8), together=together)
        book.want(wanted)
        return set(book.read_by(5, 20, (7, 8)))

    book.want(wanted)
    slow = book.orders_for(8, 64)
    finish(7)
    assert again() == ({7} if together else set()) and book.orders_for(8, 64) == slow
    finish(8)
    assert not again() and book.orders_for(8, 64) not in ((), slow)


def test_orders_that_are_stuck_are_repeated_in_turns() -> None:
    """A server gives up what is not, and may get room long after that."""
    book = OrderBook(3)
    wanted = [(7, group, 20, frozenset({8})) for group in range(3 * HEAL_GROUPS_PER_SERVER_MAX)]
    for _ in range(2):
        given = set()
        for _ in range(4):  # three, but for the places that go to those on trial
            book.want(wanted)
            for order in book.orders_for(7, 64):
                assert isinstance(order, SyncGroup)
                given.add(order.group)
                stuck = GroupReport(order.order, order.group, 64, 20, False, 1, 1, 0, 0, 0, b"", 0, stuck=True)
                book.reported(7, [stuck])
        assert len(given) == len(wanted)


def test_orders_whose_sources_fail_one_after_the_other_make_way() -> None:
    """One refuses at once, and that is reported while the call to the other has yet to time out."""
    book, last = OrderBook(3), HEAL_GROUPS_PER_SERVER_MAX
    wanted = [(7, group, 20, frozenset({8, 9} if group < last else {6})) for group in range(last + 1)]
    for _ in range(6):
        book.want(wanted)
        for order in book.orders_for(7, 64):
            assert isinstance(order, SyncGroup)
            done = order.group == last
            failed = () if done else order.sources[:1]
            book.reported(7, [GroupReport(order.order, order.group, 64, 20, done, 0, 0, 0, 0, 0, b"", 0, failed)])
    assert book.read_by(last, 20, (7,)) == {7: {6}}


def test_a_group_whose_sources_fail_one_after_the_other_is_held_up_until_a_block_comes() -> None:
    book = OrderBook(3)

    def held_up(*failed: int, pulled: int = 0) -> bool:
        book.want([(7, 5, 20, frozenset({8, 9}))])
        (order,) = book.orders_for(7, 64)
        book.reported(7, [GroupReport(order.order, 5, 64, 20, False, 0, 0, pulled, 0, 0, b"", 0, failed)])
        return 5 in book.held_up()

    assert not held_up(8)
    assert held_up(9) and held_up() and held_up(8) and held_up()
    assert not held_up(pulled=1)


def test_a_source_that_was_left_out_is_asked_again_while_what_was_read_counts() -> None:
    book, wanted = OrderBook(3), [(7, 5, 20, frozenset({8, 9})), (8, 5, 20, frozenset({7, 9}))]
    for complete, failed in ((False, (9,)), (True, ())):
        book.want(wanted)
        (order,) = book.orders_for(7, 64)
        book.reported(7, [GroupReport(order.order, 5, 64, 20, complete, 0, 0, 0, 10, 0, b"", 0, failed)])
    book.widen()
    book.want(wanted)
    (order,) = book.orders_for(7, 64)
    assert isinstance(order, SyncGroup) and order.sources == (8, 9)
    assert book.read_by(5, 20, (7, 8)) == {7: {8}}
    book.outdate(8, 5)
    assert not book.read_by(5, 20, (7, 8)), "unless that source has got more"


def test_who_reads_a_large_group_without_a_source_asks_it_again_more_and_more_seldom() -> None:
    """That one may have only restarted, and the other one take hours. But each new order has to list the group anew."""
    book, wanted = OrderBook(3), [(7, 5, 20, frozenset({8, 9}))]

    def asked_again(times: int, pulled: int) -> list[int]:
        found = []
        for turn in range(1, times + 1):
            book.want(wanted)
            (order,) = book.orders_for(7, 64)
            assert isinstance(order, SyncGroup)
            if 9 in order.sources:
                book.reported(7, [GroupReport(order.order, 5, 64, 20, False, 0, 0, 0, 0, 0, b"", 0, (9,))])
                book.want(wanted)
                (order,) = book.orders_for(7, 64)
            book.reported(7, [GroupReport(order.order, 5, 64, 20, False, 9, 9, pulled, 0, 0, b"", 0)])
            book.widen()
            (after,) = book.orders_for(7, 64)
            if after != order:
                assert isinstance(after, SyncGroup) and after.sources == (8, 9)
                found.append(turn)
        return found

    assert not asked_again(5, pulled=0), "it may be waiting for its turn, and would lose that each time"
    assert asked_again(30, pulled=1) == [2, 6, 14, 30]
