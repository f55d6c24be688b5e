"""The way out where most voters have lost their data for good: one member goes on alone.

This is outside of Raft, which can only wait. What the others had committed without this one is lost, and should most
of them come back after all, there are two services. So the volume is founded anew: a former member that a present one
lets in stops for good, and a former leader refuses the chunk servers that have heard of it, so deletes nothing.
"""

from __future__ import annotations

from metadata.raft.membership import encode_change
from metadata.raft.messages import ConfChange, ConfChangeItem, ConfChangeKind, Entry, EntryKind, HardState
from metadata.server.recovery import memberships
from metadata.server.roster import members_of
from metadata.server.stable import Stable
from metadata.state.command import CommandKind, Refound, encode_command
from node.wire.limits import MEMBERS_SKIPPED, TERMS_SKIPPED


def go_on_alone(stable: Stable, own: int, wall_ns: int) -> None:
    """Before the member takes part: declare all of its log committed, with entries behind it that remove the others.
    Durable on return, all or nothing; they take effect as any others do, when they are applied.

    The log may lack the coming of members. Removing a number far ahead gives up all below it, so that their members
    stop and no new one is taken for them."""
    store = stable.store
    *_, conf = memberships(store)
    highest = max(stable.directory.highest, own, *members_of(conf)) + MEMBERS_SKIPPED
    steps = [ConfChangeItem(ConfChangeKind.REMOVE, other) for other in sorted({*members_of(conf), highest} - {own})]
    if own not in conf.voters:
        steps.insert(0, ConfChangeItem(ConfChangeKind.ADD_VOTER, own))
    changes = [ConfChange()] * bool(conf.outgoing) + [ConfChange((step,)) for step in steps]
    contents = [(EntryKind.CONF, encode_change(change)) for change in changes]
    contents.append((EntryKind.NORMAL, encode_command(CommandKind.REFOUND, wall_ns, Refound(wall_ns))))
    term = store.initial_state()[0].term + TERMS_SKIPPED  # mounts believe no leader of a lower one than they know
    entries = [Entry(index, term, *content) for index, content in enumerate(contents, store.last_index() + 1)]
    stable.append(HardState(term, own, entries[-1].index), entries, must_sync=True)
