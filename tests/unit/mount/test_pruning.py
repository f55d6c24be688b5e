"""When the kernel is asked to forget inodes."""

from __future__ import annotations

import stat
from unittest import mock

import pytest
import trio

from fusefs.mount import pruning
from fusefs.mount.kernel import KernelView
from fusefs.mount.pruning import INODE_BYTES, Pruner
from fusefs.mount.whereabouts import Whereabouts

from .attrs import attr


@pytest.mark.parametrize("mode", [stat.S_IFREG, stat.S_IFDIR])
async def test_the_names_of_directories_count_too(mode: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pruning, "EVERY_S", 0.001)
    view, whereabouts, notifier = KernelView(), Whereabouts(), mock.Mock(**{"prune.return_value": False})
    for ino in range(2, 82):
        view.looked_up(attr(ino, mode=mode))
        whereabouts.told(1, b"%d" % ino, attr(ino, mode=mode))
    pruner = Pruner(view, whereabouts, notifier, 100 * INODE_BYTES)
    with trio.move_on_after(60 if stat.S_ISDIR(mode) else 0.1):  # it ends when it has asked this kernel
        await pruner.run()
    counts = pruner.statistics()
    assert notifier.prune.called == (counts["bytes"] > counts["bytes_max"]) == stat.S_ISDIR(mode)
