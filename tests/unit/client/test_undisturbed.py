"""What is asked for ahead does not take files from other mounts where that is of no use."""

from __future__ import annotations

import pytest
import trio

from fusefs.client import prefetch, repeats
from fusefs.client.repeats import Repeats
from fusefs.client.volume import Volume
from node.wire.types import ROOT_INO

from .test_again import missing
from .test_leases import Truth, with_two_mounts

pytestmark = pytest.mark.usefixtures("quick_line")

FILES = 40


async def fill(volume: Volume) -> dict[bytes, int]:
    names = [b"%02d" % number for number in range(FILES)]
    made = {name: (await volume.mknod(ROOT_INO, name, 0o100644, 0, 0, 0)).ino for name in names}
    await volume.syncfs()
    return made


@pytest.mark.parametrize("adds", [True, False])
def test_who_adds_files_is_told_the_names_of_the_others_and_no_more(adds: bool) -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        files = await fill(first)
        for name in list(files)[: prefetch.MISSES]:
            await (missing(second, b"new " + name) if adds else second.lookup(ROOT_INO, name))
        await trio.sleep(1.0)
        assert second.leased.name_known(ROOT_INO, b"any other")
        assert sum(map(first.leased.alone, files.values())) == (FILES if adds else 0)

    with_two_mounts(scene)


def test_who_comes_back_to_his_own_files_leaves_the_others_alone() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1.0
        files = await fill(first)
        names, claims = list(files), []
        for turn in range(10):
            for name in names[:4]:
                await first.setattr(files[name], mode=0o600)  # so each has to be asked for, and changed by the service
            for name in names[:4]:
                await second.lookup(ROOT_INO, name)
                await second.setattr(files[name], mode=0o640)
            await trio.sleep(0.3)
            # His first round looks like a sweep, and what that takes is nobody's for a second
            assert turn < 4 or all(first.leased.alone(files[name]) for name in names[4:8])
            for name in names[4:8]:
                await first.setattr(files[name], mode=0o600)
            claims.append(second._claims.statistics()["claims"])
        assert claims[0] == claims[-1]

    with_two_mounts(scene)


def test_claims_end_where_they_are_taken_back_after_each_change() -> None:
    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        truth.leasing.table._cool_s = 1.0
        for name in await fill(first):
            await trio.sleep(0.3)
            await first.lookup(ROOT_INO, name)
            await first.unlink(ROOT_INO, name)
            await missing(second, name)
        assert 0 < first._claims.statistics()["claims"] <= FILES / 5

    with_two_mounts(scene)


def test_a_file_is_changed_whose_last_name_means_another_one_by_now() -> None:
    """Of that one nothing has to be asked for."""

    async def scene(truth: Truth, first: Volume, second: Volume) -> None:
        files = await fill(first)
        old, (name, new) = files[b"00"], max(files.items())
        truth.leasing.table._cool_s = 1.0
        await second.setattr(old, mode=0o640)
        await second.getattr(ROOT_INO)
        await first.getattr(old)
        await first.lookup(ROOT_INO, name)
        assert first.leased.alone(new) and not first.leased.alone(old) and not first.leased.alone(ROOT_INO)
        first._claims._place = lambda ino: (ROOT_INO, name)
        first._claims._claimed_s = trio.current_time()
        assert (await first.setattr(old, mode=0o600)).mode == 0o100600

    with_two_mounts(scene)


def test_a_name_is_a_repeat_for_a_moment_and_among_few() -> None:
    met = Repeats()
    assert not met.meet(1, b"a", 0.0) and not met.meet(2, b"a", 0.0) and not met.meet(1, b"b", 0.0)
    assert met.meet(1, b"a", 0.5) and not met.meet(1, b"a", 0.5 + repeats.WITHIN_S)
    for _ in range(2):
        assert not any([met.meet(3, b"%d" % number, 2.0) for number in range(repeats.NAMES_MAX + 1)])
