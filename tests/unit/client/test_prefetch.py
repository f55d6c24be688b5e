"""Directories in which names are looked up come whole, and for who looks at a tree with the first name of each."""

from __future__ import annotations

import random

import pytest
import trio.testing
from msgspec.structs import replace

from fusefs.client import prefetch
from fusefs.client.volume import Volume
from metadata import api
from node.wire.errors import Code, FsError
from node.wire.types import ROOT_INO

from .test_merging import made
from .test_neighbours import LeasingWorld, fill, list_all, name_of, read
from .world import Gate, World

FILES = 10
DIRECTORIES = 20


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """A directory is large from 17 names on."""
    monkeypatch.setattr(prefetch, "READDIR_PAGE_MAX", 8)
    monkeypatch.setattr(prefetch, "PAGES_MAX", 2)


async def look_up(volume: Volume, directory: int, *numbers: int) -> None:
    for number in numbers:
        await volume.lookup(directory, name_of(number))
        await trio.testing.wait_all_tasks_blocked()


async def add(volume: Volume, directory: int, *numbers: int) -> None:
    for number in numbers:
        await made(volume, directory, number)
        await trio.testing.wait_all_tasks_blocked()


def asked(world: World, directory: int) -> list[list[str]]:
    """The kinds of questions about a directory, by request."""
    reads = [request for request in world.member.requests if isinstance(request, api.Read)]
    kinds = [[type(one).__name__ for one in request.queries if directory in _about(one)] for request in reads]
    return [kind for kind in kinds if kind]


def _about(query: api.Query) -> tuple[object, ...]:
    return getattr(query, "parent", None), getattr(query, "ino", None)


async def open_tree(world: LeasingWorld, files: int = FILES) -> list[int]:
    return [await fill(world, files, b"d%02d" % number) for number in range(DIRECTORIES)]


async def test_who_looks_at_a_tree_asks_once_for_each_directory(autojump_clock: object) -> None:
    world = LeasingWorld()
    directories = await open_tree(world)
    async with world.mount() as volume:
        for number, directory in enumerate(directories):
            assert (await volume.lookup(ROOT_INO, b"d%02d" % number)).ino == directory
            await look_up(volume, directory, *range(FILES))
            questions = asked(world, directory)
            if number:
                assert questions in ([["Lookup", "ReadDir"]], [["ReadDir"]]), number
            else:
                assert questions == [["Lookup"]] * prefetch.MISSES + [["ReadDir"]]
        reads = [request for request in world.member.requests if isinstance(request, api.Read)]
        assert len(reads) < DIRECTORIES, "those below come together"


async def test_who_looks_at_one_name_of_each_directory_soon_gets_no_more(autojump_clock: object) -> None:
    world = LeasingWorld()
    directories = await open_tree(world)
    async with world.mount() as volume:
        for number, directory in enumerate(directories):
            await volume.lookup(ROOT_INO, b"d%02d" % number)
            await look_up(volume, directory, *range(FILES if number < 2 else 1))
        listed = sum("ReadDir" in kinds for directory in directories for kinds in asked(world, directory))
        assert listed < DIRECTORIES // 2


async def test_large_directories_are_not_listed_for_one_name(autojump_clock: object) -> None:
    world = LeasingWorld()
    small = [await fill(world, FILES, b"d%02d" % number) for number in range(3)]
    large = await fill(world, prefetch.EAGER_ENTRIES_MAX + 1, b"large")
    async with world.mount() as volume:
        for number, directory in enumerate(small):
            await volume.lookup(ROOT_INO, b"d%02d" % number)
            await look_up(volume, directory, *range(FILES))
        await volume.lookup(ROOT_INO, b"large")
        await look_up(volume, large, 0)
        assert asked(world, large) == [["Lookup"]]


async def test_a_large_directory_is_read_on_from_where_names_are_looked_up(
    autojump_clock: object, small_pages: None
) -> None:
    world = LeasingWorld()
    directory = await fill(world, 200)
    async with world.mount() as volume:
        await look_up(volume, directory, *range(50, 200))
        questions = [query for request in world.member.requests for query in getattr(request, "queries", ())]
        listed = [query.after for query in questions if isinstance(query, api.ReadDir)]
        assert listed[:2] == [b"", name_of(7)], "how large it is was not known yet"
        assert all(after >= name_of(50) for after in listed[2:])
        assert sum(isinstance(query, api.Lookup) for query in questions) < 30


async def test_who_looks_up_names_of_a_large_directory_in_any_order_soon_gets_few_others(
    autojump_clock: object, small_pages: None
) -> None:
    world = LeasingWorld()
    directory = await fill(world, 400)
    numbers = list(range(400))
    random.Random(1).shuffle(numbers)
    async with world.mount() as volume:
        await look_up(volume, directory, *numbers[:200])
        assert sum("ReadDir" in kinds for kinds in asked(world, directory)) < 12


@pytest.mark.parametrize("room", [True, False])
async def test_who_adds_files_to_a_large_directory_gets_its_names_once_he_has_paid_for_them(
    autojump_clock: object, small_pages: None, room: bool
) -> None:
    world = World(alone=True)
    directory, paid = await fill(world, 80), 80 // 8 * prefetch.NAMES_PAGE_COST
    async with world.mount(**({} if room else {"lease_bytes_max": 14_000})) as volume:
        await volume.getattr(directory)
        await add(volume, directory, *range(100, 300))
        questions = sum(asked(world, directory), [])
        if room:
            assert paid <= questions.index("ReadDir") and questions.count("Lookup") < 3 * paid
        else:
            assert "ReadDir" not in questions
        assert list(await list_all(volume, directory)) == list(map(name_of, [*range(80), *range(100, 300)]))
    world.check()


async def test_who_pauses_between_names_of_a_large_directory_pays_for_nothing(
    autojump_clock: object, small_pages: None
) -> None:
    world = World(alone=True)
    directory = await fill(world, 20)
    async with world.mount() as volume:
        for number in range(100, 200):
            await volume.getattr(directory)
            await made(volume, directory, number)
            await trio.sleep(2 * prefetch.WITHIN_S)
        assert "ReadDir" not in sum(asked(world, directory), [])


async def test_who_looks_at_much_of_a_large_directory_in_no_order_gets_all_of_it(
    autojump_clock: object, small_pages: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefetch, "ATTRS_PAGE_COST", 1)
    world = LeasingWorld()
    directory = await fill(world, 200)
    async with world.mount() as volume:
        await volume.getattr(directory)
        await look_up(volume, directory, *reversed(range(200)))
        assert sum(asked(world, directory), []).count("Lookup") == 200 // 8


@pytest.mark.parametrize("changes", [False, True])
@pytest.mark.parametrize("others", ["nothing", "the directory", "most files"])
async def test_who_changes_files_of_a_large_directory_takes_none_from_others_that_may_do_so(
    autojump_clock: object, small_pages: None, monkeypatch: pytest.MonkeyPatch, others: str, changes: bool
) -> None:
    """``others``: what they have leases on."""
    monkeypatch.setattr(prefetch, "ATTRS_PAGE_COST", 1)
    world = World(alone=True)
    directory, serve = await fill(world, 80), world.serve
    inos = {"nothing": (), "the directory": (directory,), "most files": tuple(range(directory, directory + 75))}[others]

    def sharing(request: object) -> object:
        reply = serve(request)
        return replace(reply, shared=inos) if isinstance(reply, api.ReadReply) else reply

    monkeypatch.setattr(world, "serve", sharing)
    async with world.mount() as volume:
        await volume.getattr(directory)
        for number in reversed(range(80)):
            attr = await volume.lookup(directory, name_of(number))
            if changes:
                await volume.setattr(attr.ino, mode=0o600)
            await trio.testing.wait_all_tasks_blocked()
        assert ("ReadDir" in sum(asked(world, directory), [])) != (changes and others == "the directory")


async def test_files_of_a_large_directory_that_are_read_by_their_names_come_ahead(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefetch, "PAGES_MAX", 0)
    monkeypatch.setattr(prefetch, "ATTRS_PAGE_COST", 1 << 20)
    world = LeasingWorld()
    directory = await fill(world, 200)
    async with world.mount() as volume:
        await volume.getattr(directory)
        gets = len(world.store.gets)
        for number in range(200):
            await read(volume, directory, number)
        assert len(world.store.gets) - gets < 200 // 6


async def learn_names(volume: Volume, directory: int) -> None:
    """All of them and no attributes, and leave changes of the directory in the journal."""
    await volume.getattr(directory)
    await add(volume, directory, *range(100, 110))


async def test_the_file_of_a_known_name_is_asked_for_without_waiting_for_the_journal(autojump_clock: object) -> None:
    world = World(alone=True)
    directory = await fill(world, 20)
    async with world.mount() as volume:
        await learn_names(volume, directory)
        world.member.requests.clear()
        attr = await volume.lookup(directory, name_of(7))
        assert [request.queries for request in world.member.requests] == [(api.GetAttr(attr.ino),)]
        assert attr.ino == (await list_all(volume, directory))[name_of(7)]
    world.check()


async def test_what_it_becomes_under_another_name_meanwhile_is_not_shown_under_this_one() -> None:
    world = World(alone=True)
    directory = await fill(world, 20)
    gate = Gate(lambda request: isinstance(request, api.Read) and not gate.reached.is_set())

    async def move_and_change() -> None:
        await gate.reached.wait()
        await volume.rename(directory, name_of(7), directory, b"moved")
        await volume.setattr((await volume.lookup(directory, b"moved")).ino, mode=0o600)
        gate.opened.set()

    async with world.mount() as volume, trio.open_nursery() as nursery:
        await learn_names(volume, directory)
        world.member.before.append(gate)
        nursery.start_soon(move_and_change)
        with pytest.raises(FsError) as error:
            await volume.lookup(directory, name_of(7))
        assert error.value.code is Code.NOT_FOUND
