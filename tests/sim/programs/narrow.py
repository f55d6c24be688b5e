"""Limits so small that a few changes meet them: chunks get crowded, answers take pages, batches are cut."""

from __future__ import annotations

import random
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from unittest import mock

from node.wire.limits import KIB, MIB

PACKAGES = ("node.", "storage.", "metadata.", "fusefs.")
LIMITS: dict[str, dict[str, float]] = {
    "node.wire.limits": {
        "EXTENTS_PER_CHUNK_MIN": 8, "EXTENTS_PER_CHUNK_MAX": 16, "CHUNK_EXTENTS_MAX": 24, "INLINE_EXTENTS_MAX": 3,
        "EXTENT_PAGE_MAX": 32, "ERASE_ROWS_MAX": 1, "ERASE_EXTENTS_MAX": 64, "REWRITTEN_CHUNKS_MAX": 2,
        "COMPACT_EXTENTS_MIN": 3, "COMPACT_QUIET_S": 0.3, "COMPACT_FOUND_S": 1.0, "GROUP_BYTES_MAX": 1 * MIB,
        "LOG_DATA_STATE_BYTES": 48 * KIB, "LOG_DATA_PAGE_BYTES": 4 * KIB, "LOG_MOVE_S": 0.3,
        "READDIR_PAGE_MAX": 2, "CHANGES_KEPT_MAX": 12, "CHANGES_TOLD_MAX": 2,
    },
    "fusefs.client.batching": {"BATCH_OPS": 6},
    "fusefs.client.facts": {"OVERLAID_MAX": 10},
    "fusefs.client.holds": {"HINTS_MAX": 3},
    "fusefs.client.journal": {"UNIT_OPS": 4, "HURRY_OPS": 6},
    "fusefs.client.leases": {"BARRED_MAX": 4, "HERE_MAX": 4, "INSPECTED": 0},
    "fusefs.client.local": {"ERASED_MAX": 12, "CLONED_MAX": 12, "COUNTED_MAX": 16},
    "fusefs.client.prefetch": {"NAMES_PAGE_COST": 0.25, "ATTRS_PAGE_COST": 0.5},
    "fusefs.client.streaming": {"EAGER_BYTES": 2 * MIB},
    "fusefs.client.trails": {"NAMES_MIN": 2, "RUN_MIN": 2, "STRAYS_MIN": 1},
}  # fmt: skip
# Each of these hides the usual way, so a schedule has only some of them (Groce et al., "Swarm testing", 2012)
SOMETIMES: dict[str, dict[str, float]] = {
    "node.wire.limits": {
        "RESULT_WINDOW": 6, "COMMIT_EXTENTS_MAX": 64, "SUBMIT_EXTENTS_MAX": 64, "PURGES_MAX": 1, "WINDOW_GROUPS": 2,
        "LOCAL_LOCKS_MAX": 1, "LOCAL_LOCKED_FILES_MAX": 1, "INODE_CACHE_BYTES": 2 * KIB, "ORPHANS_PAGE_MAX": 1,
        "ROOM_BYTES_MAX": 16 * KIB,
    },
    "fusefs.client.commit": {"BOUNDS_KEPT_MAX": 1},
    "fusefs.client.directories": {"MARKS_MAX": 1, "WHOLE_MAX": 2, "RENEWED_MAX": 1, "KEPT_SHARE": 1e9},
    "fusefs.client.facts": {"TYPES_MAX": 2, "SKETCHES_MAX": 1},
    "fusefs.client.files": {"BOUNDS_MAX": 1},
    "fusefs.client.holds": {"RELEASED_MAX": 2, "RELEASE_BATCH": 1},
    "fusefs.client.journal": {"ENTRIES_MAX": 5, "INOS": 2},
    "fusefs.client.leases": {"OWN_MARGIN_S": 8.0, "STEPS_MAX": 2},
    "fusefs.client.merging": {"PENDING_MAX": 1},
    "fusefs.client.parcels": {"PARCEL_GROUPS": 2},
    "fusefs.client.prefetch": {"MISSES": 1, "PAGES_MAX": 1},
    "fusefs.client.reader": {"EXTENTS_KNOWN_MAX": 8, "CHUNKS_AT_ONCE": 1},
    "fusefs.client.writer": {"IN_FLIGHT_MAX": 1, "LAG_BYTES_MAX": 8 * KIB, "STUCK_BYTES_MAX": 32 * KIB},
    "metadata.sharing.awaited": {"IN_A_ROW": 0},
    "fusefs.client.writeback": {"MIXED_APPENDS_MAX": 1},
}  # fmt: skip
SHARE = 0.3  # of the schedules, for each


def chosen(seed: int) -> list[tuple[str, str, float]]:
    """The limits of one schedule: module, name, value."""
    rng = random.Random(f"limits {seed}")
    always, sometimes = [
        [(home, name, value) for home, limits in table.items() for name, value in limits.items()]
        for table in (LIMITS, SOMETIMES)
    ]
    return always + [one for one in sometimes if rng.random() < SHARE]


@contextmanager
def narrowed(seed: int) -> Iterator[None]:
    """They hold, also for the modules that have imported them."""
    modules = [module for name, module in sys.modules.items() if name.startswith(PACKAGES)]
    with ExitStack() as patches:
        for home, name, value in chosen(seed):
            usual = getattr(import_module(home), name)
            for module in modules:
                if vars(module).get(name) is usual:
                    patches.enter_context(mock.patch.object(module, name, value))
        yield
