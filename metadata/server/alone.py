"""The way out where most voters have lost their data for good: one member goes on alone.

This is outside of Raft, which can only wait. What the others had committed without this one is lost, and should most
of them come back after all, there are two services. So the volume is founded anew: a former member that a present one
lets in stops for good, and a former leader refuses the chunk servers that have heard of it, so deletes nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from metadata.raft import membership
from metadata.raft.messages import ConfChange, ConfChangeItem, ConfChangeKind, ConfState, Entry, EntryKind, HardState
from metadata.server.roster import members_of
from metadata.server.stable import Stable
from metadata.state.command import CommandKind, Refound, encode_command
from metadata.store.log import LogStore
from node.wire.limits import MEMBERS_SKIPPED, RAFT_APPLY_BYTES_MAX, TERMS_SKIPPED


def go_on_alone(stable: Stable, own: int, wall_ns: int) -> None:
    """Before the member takes part: declare all of its log committed, with entries behind it that remove the others.
    Durable on return, all or nothing; they take effect as any others do, when they are applied."""
    store = stable.store
    *_, conf = memberships(store)
    term, last = store.initial_state()[0].term, store.last_index()
    stable.append(*parting(conf, own, wall_ns, highest=stable.directory.highest, term=term, last=last), must_sync=True)


def parting(
    conf: ConfState, own: int, wall_ns: int, *, highest: int, term: int, last: int
) -> tuple[HardState, list[Entry]]:
    """Return what is to follow entry ``last``, where ``highest`` and ``term`` are the latest member and term known.

    The log may lack the coming of members. Removing a number far ahead gives up all below it, so that their members
    stop and no new one is taken for them."""
    highest = max(highest, own, *members_of(conf)) + MEMBERS_SKIPPED
    steps = [ConfChangeItem(ConfChangeKind.REMOVE, other) for other in sorted({*members_of(conf), highest} - {own})]
    if own not in conf.voters:
        steps.insert(0, ConfChangeItem(ConfChangeKind.ADD_VOTER, own))
    changes = [ConfChange()] * bool(conf.outgoing) + [ConfChange((step,)) for step in steps]
    contents = [(EntryKind.CONF, membership.encode_change(change)) for change in changes]
    contents.append((EntryKind.NORMAL, encode_command(CommandKind.REFOUND, wall_ns, Refound(wall_ns))))
    term += TERMS_SKIPPED  # mounts believe no leader of a lower one than they know
    entries = [Entry(index, term, *content) for index, content in enumerate(contents, last + 1)]
    return HardState(term, own, entries[-1].index), entries


def memberships(store: LogStore) -> Iterator[ConfState]:
    """Yield each membership that may be in force, by the log alone: the last that is committed, and those behind it."""
    hard, first = store.initial_state()
    conf = membership.restore(first)
    index = store.snapshot().index
    while index < store.last_index():
        for entry in store.entries(index + 1, store.last_index() + 1, RAFT_APPLY_BYTES_MAX):
            index = entry.index
            if entry.kind == EntryKind.CONF:
                if index > hard.commit:
                    yield conf.state()
                with suppress(membership.ConfChangeInvalid):
                    conf = membership.change(conf, membership.decode_change(entry.data))
    yield conf.state()
