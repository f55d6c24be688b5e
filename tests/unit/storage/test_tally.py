"""Sums that are remembered are those that would be added up."""

from __future__ import annotations

from random import Random

from storage.entry import Entry, State
from storage.order import bucket_of, buckets_of, group_of, key_of
from storage.tally import Tally


def test_whatever_was_asked_before_a_change() -> None:
    rng = Random(1)
    names = [rng.randbytes(32) for _ in range(12)]
    tally, groups = Tally(), 64
    entries: dict[bytes, Entry] = {}
    for step in range(150):
        block = rng.choice(names)
        new = Entry(1, 0, rng.randrange(1000), 1000, step, 0, rng.choice(list(State)))
        tally.change(block, bucket_of(key_of(block)), entries.get(block), new)
        entries[block] = new
        fresh = Tally()
        for name, entry in entries.items():
            fresh.change(name, bucket_of(key_of(name)), None, entry)
        if rng.random() < 0.1:
            groups = rng.choice((32, 64, 1 << 16))
        for name in names:
            buckets = buckets_of(group_of(name, groups), groups)
            assert tally.sum(buckets) == fresh.sum(buckets)
        damaged = {bucket_of(key_of(name)) for name, entry in entries.items() if entry.state == State.DAMAGED}
        assert tally.with_damage() == sorted(damaged)
