"""Who knew a directory is told all names that were changed since, or that he cannot be told."""

from __future__ import annotations

import random
import stat

import pytest

from metadata import api
from metadata.state import query, recent
from node.wire.errors import Code
from tests.unit.state.support import DIR, FILE, ROOT, World


def names_in(world: World, ino: int) -> dict[bytes, int]:
    return {entry.name: entry.ino for entry in world.ask(api.ReadDir(ino, b"", 100)).entries}


@pytest.mark.parametrize("seed", range(5))
def test_the_changes_lead_from_any_version_to_the_newest(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "CHANGES_KEPT_MAX", 16)
    rng, world = random.Random(seed), World()
    directories, linked = [world.make(name, DIR) for name in (b"a", b"b")], world.make(b"linked")
    seen: dict[tuple[int, int], dict[bytes, int]] = {}
    told = refused = 0
    for _ in range(200):
        one, other = [(rng.choice(directories), b"%d" % rng.randrange(8)) for _ in range(2)]
        ops: list[api.Op] = [
            api.Make(*one, FILE, 0, 0), api.Link(linked, *one), api.Remove(*one), api.Rename(*one, *other),
            api.Rename(*one, *other, api.RENAME_EXCHANGE),
        ]  # fmt: skip
        world.try_(rng.choice(ops))
        now = {ino: names_in(world, ino) for ino in directories}
        seen.update({(ino, world.attr(ino).data_version): names for ino, names in now.items()})
        for (ino, version), names in seen.items():
            changes = world.ask(api.GetChanges(ino, version))
            if isinstance(changes, api.Changes):
                assert {name: child for name, child in (names | dict(changes.names)).items() if child} == now[ino]
                told += len(changes.names)
            else:
                assert changes.code == Code.VERSION_MISMATCH
                refused += 1
    assert told and refused


def test_the_type_of_each_is_told() -> None:
    world = World()
    world.make(b"gone")
    since = world.attr(ROOT).data_version
    directory, file = world.make(b"directory", DIR), world.make(b"file")
    world.try_(api.Remove(ROOT, b"gone"))
    changes = world.ask(api.GetChanges(ROOT, since))
    assert changes.names == ((b"directory", directory), (b"file", file), (b"gone", 0))
    assert changes.types == (stat.S_IFDIR, stat.S_IFREG, 0)


def test_too_many_or_forgotten_changes_are_not_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query, "CHANGES_TOLD_MAX", 2)
    world = World()
    for name in (b"a", b"b", b"c"):
        world.make(name)

    def answered() -> list[int]:
        return [since for since in range(7) if isinstance(world.ask(api.GetChanges(ROOT, since)), api.Changes)]

    assert answered() == [2, 3, 4]
    world.machine.reload()  # as for a snapshot, which may be any number of changes ahead
    assert answered() == [4]


def test_nothing_is_left_of_directories_whose_changes_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "CHANGES_KEPT_MAX", 4)
    changes = recent.Recent()
    for ino in (1, 2, 3, 2, 4, 5, 6):
        changes.note(ino, (b"%d" % ino,))
    assert sorted(changes._newest) == [2, 4, 5, 6]
    assert (changes.last(2, 1), changes.last(2, 2), changes.last(3, 1)) == ({b"2"}, None, None)
