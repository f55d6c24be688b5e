"""Limits so small that a few changes meet them: chunks get crowded, answers take pages, batches are cut."""

from __future__ import annotations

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
    "fusefs.client.leases": {"BARRED_MAX": 4, "HERE_MAX": 4},
    "fusefs.client.local": {"ERASED_MAX": 12, "CLONED_MAX": 12, "COUNTED_MAX": 16},
    "fusefs.client.streaming": {"EAGER_BYTES": 2 * MIB},
}  # fmt: skip


@contextmanager
def narrowed() -> Iterator[None]:
    """These limits hold, also for the modules that have imported them."""
    modules = [module for name, module in sys.modules.items() if name.startswith(PACKAGES)]
    with ExitStack() as patches:
        for home, limits in LIMITS.items():
            for name, value in limits.items():
                usual = getattr(import_module(home), name)
                for module in modules:
                    if vars(module).get(name) is usual:
                        patches.enter_context(mock.patch.object(module, name, value))
        yield
