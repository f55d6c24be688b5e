"""Clones share blocks, keep metadata, and are cut into entries of bounded size."""

from __future__ import annotations

import os
import stat

import msgspec
import pytest
import trio

from fusefs.client import cloning
from fusefs.client.volume import Volume
from metadata import acl, api
from node.wire.errors import Code, FsError
from node.wire.limits import BODY_BYTES_MAX, KIB, SESSION_RENEW_S
from node.wire.types import ROOT_INO

from .world import World, contents

Tree = dict[bytes, tuple[object, ...]]


async def write(volume: Volume, parent: int, name: bytes, *parts: tuple[int, bytes], mode: int = 0o640) -> int:
    handle, attr = await volume.create(parent, name, mode, os.O_RDWR, 7, 8)
    for offset, data in parts:
        await volume.write(handle, offset, data)
    await volume.release(handle)
    return attr.ino


async def tree_of(volume: Volume, ino: int, path: bytes = b"") -> Tree:
    """All that a clone keeps, by path; hard links by the path that was met first."""
    found: Tree = {}
    inodes: dict[int, bytes] = {}
    waiting = [(path, ino)]
    while waiting:
        path, ino = waiting.pop(0)
        attr = await volume.getattr(ino)
        data: object = inodes.setdefault(ino, path)
        if stat.S_ISREG(attr.mode):
            data = inodes[ino], await contents(volume, ino), attr.stored
        elif stat.S_ISLNK(attr.mode):
            data = await volume.readlink(ino)
        xattrs = tuple([(name, await volume.getxattr(ino, name)) for name in sorted(await volume.listxattr(ino))])
        size = 0 if stat.S_ISDIR(attr.mode) else attr.size
        found[path] = (attr.mode, attr.uid, attr.gid, attr.rdev, size, attr.atime_ns, attr.mtime_ns, data, xattrs)
        if stat.S_ISDIR(attr.mode):
            directory = volume.opendir(ino)
            page = await volume.readdir(directory, 0)
            assert len(page) < 1000
            waiting += [(path + b"/" + name, entry.ino) for name, entry, _ in page]
    return found


@pytest.mark.parametrize("batch", [1, 7, 512])
async def test_a_tree_is_cloned_with_all_that_belongs_to_it(batch: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cloning, "BATCH_OPS_MAX", batch)
    monkeypatch.setattr(cloning, "PAGE_ENTRIES", 3)
    world = World()
    async with world.mount() as volume:
        top = (await volume.mkdir(ROOT_INO, b"top", 0o2750, 5, 6)).ino
        below = (await volume.mkdir(top, b"below", 0o1777, 9, 9)).ino
        for number in range(8):
            await write(volume, below, b"f%d" % number, (0, b"%d" % number * 1000))
        sparse = await write(volume, top, b"sparse", (100, b"a" * 5000), (3 << 20, b"b"), mode=0o4755)
        await volume.setattr(sparse, size=5 << 20)
        await volume.setattr(sparse, mode=0o4755, atime_ns=1_000_000_007, mtime_ns=-5)
        await volume.link(sparse, below, b"the same")
        await volume.setxattr(sparse, b"user.colour", b"blue")
        await volume.setxattr(top, b"user.empty", b"")
        await volume.symlink(below, b"link", b"../sparse", 1, 2)
        await volume.mknod(top, b"device", stat.S_IFCHR | 0o600, 0x501, 0, 0)
        await volume.setattr(below, mtime_ns=12345)
        stored, puts = dict(world.store.blocks), len(world.store.puts)
        cloned = await volume.clone(top, ROOT_INO, b"copy")
        assert (cloned.files, cloned.directories) == (11, 2)
        assert await tree_of(volume, cloned.ino) == await tree_of(volume, top)
        assert (await volume.lookup(ROOT_INO, b"copy")).ino == cloned.ino
        assert world.store.blocks == stored and len(world.store.puts) == puts, "no data moved"
        copy = (await volume.lookup(cloned.ino, b"sparse")).ino
        handle = await volume.open(copy, os.O_RDWR)
        await volume.write(handle, 0, b"changed")
        await volume.release(handle)
        assert (await contents(volume, sparse))[:7] == bytes(7), "the original is another file"
        with pytest.raises(FsError) as raised:
            await volume.clone(top, ROOT_INO, b"copy")
        assert raised.value.code is Code.EXISTS
    world.check()


async def test_a_file_with_more_extents_than_one_entry_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("metadata.state.files.COMMIT_EXTENTS_MAX", 10)
    world = World()
    async with world.mount() as volume:
        parts = [(number * 128 * KIB, b"%d" % number * 100) for number in range(40)]
        source = await write(volume, ROOT_INO, b"pieces", *parts)
        cloned = await volume.clone(source, ROOT_INO, b"copy")
        assert await contents(volume, cloned.ino) == await contents(volume, source)
        assert len(world.ops(api.CloneRange)) > 3
    submits = [request for request in world.member.requests if isinstance(request, api.Submit)]
    assert max(sum(isinstance(op, api.CloneRange) for op in submit.ops) for submit in submits) == 1
    world.check()


async def test_a_clone_that_fails_in_its_first_batch_has_told_of_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("metadata.state.files.COMMIT_EXTENTS_MAX", 0)
    told: list[cloning.Cloned] = []
    async with World().mount() as volume:
        source = await write(volume, ROOT_INO, b"file", (0, b"data"))
        with pytest.raises(FsError):
            await volume.clone(source, ROOT_INO, b"copy", told.append)
        assert (await volume.lookup(ROOT_INO, b"copy")).size == 0 and told


async def test_holes_are_cloned_in_one_step() -> None:
    world = World()
    async with world.mount() as volume:
        source = await write(volume, ROOT_INO, b"sparse", (5, b"begin"), (1 << 39, b"middle"))
        await volume.setattr(source, size=1 << 40)
        cloned = await volume.clone(source, ROOT_INO, b"copy")
        attr = await volume.getattr(cloned.ino)
        assert (attr.size, attr.stored) == (1 << 40, 11)
        handle = await volume.open(cloned.ino, os.O_RDONLY)
        assert bytes(await volume.read(handle, 1 << 39, 7)) == b"middle\0"
        await volume.release(handle)
        assert len(world.ops(api.CloneRange)) == 1
    world.check()


async def test_large_attributes_of_many_files_are_cloned_in_requests_that_can_be_sent() -> None:
    world = World()
    async with world.mount() as volume:
        top = (await volume.mkdir(ROOT_INO, b"top", 0o755, 5, 6)).ino
        for number in range(80):
            ino = (await volume.mknod(top, b"%d" % number, 0o100644, 0, 0, 0)).ino
            await volume.setxattr(ino, b"user.a", b"%04d" % number * 15 * KIB)
        made = (await volume.clone(top, ROOT_INO, b"copy")).ino
        assert await tree_of(volume, made) == await tree_of(volume, top)
    submits = [request for request in world.member.requests if isinstance(request, api.Submit)]
    assert max(len(msgspec.msgpack.encode(request)) for request in submits) < BODY_BYTES_MAX
    world.check()


async def test_a_name_that_is_replaced_meanwhile_is_not_left_out() -> None:
    world = World()
    async with world.mount() as volume:
        source = (await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        old = [await write(volume, source, name, (0, b"old")) for name in (b"replaced", b"removed")]
        await write(volume, ROOT_INO, b"new", (0, b"new"))

        async def meanwhile(request: object) -> None:
            if isinstance(request, api.Read) and api.ListXattr(old[0]) in request.queries:
                world.member.before.clear()
                await volume.rename(ROOT_INO, b"new", source, b"replaced", 0)
                await volume.unlink(source, b"removed")
                while not isinstance(world.machine.query([api.GetAttr(old[1])])[0], api.Failed):  # noqa: ASYNC110
                    await trio.sleep(0.01)

        world.member.before.append(meanwhile)
        cloned = await volume.clone(source, ROOT_INO, b"e")
        assert not world.member.before and cloned.files == 1
        assert await contents(volume, (await volume.lookup(cloned.ino, b"replaced")).ino) == b"new"


async def test_a_file_that_is_removed_while_its_batch_fills_does_not_end_the_clone(autojump_clock: object) -> None:
    world = World()
    async with world.mount() as volume, world.mount() as other:
        source = (await other.mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        later = (await other.mkdir(source, b"later", 0o755, 0, 0)).ino
        removed = await write(other, source, b"f", (0, b"data"))
        listing = api.ReadDir(later, b"", cloning.PAGE_ENTRIES, True)

        async def meanwhile(request: object) -> None:
            if isinstance(request, api.Read) and listing in request.queries:
                world.member.before.clear()
                await other.unlink(source, b"f")
                await trio.sleep(2 * SESSION_RENEW_S)  # the cloner's session hears of it

        world.member.before.append(meanwhile)
        cloned = await volume.clone(source, ROOT_INO, b"e")
        assert not world.member.before
        assert await contents(volume, (await volume.lookup(cloned.ino, b"f")).ino) == b"data"
        await trio.sleep(1)
        assert isinstance(world.machine.query([api.GetAttr(removed)])[0], api.Failed), "it is held no longer"
    world.check()


async def test_a_directory_that_is_removed_before_its_turn_does_not_end_the_clone() -> None:
    world = World()
    async with world.mount() as volume:
        source = (await volume.mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        removed, later = [(await volume.mkdir(source, name, 0o755, 0, 0)).ino for name in (b"a", b"b")]
        await write(volume, later, b"f", (0, b"data"))
        listing = api.ReadDir(removed, b"", cloning.PAGE_ENTRIES, True)

        async def meanwhile(request: object) -> None:
            if isinstance(request, api.Read) and listing in request.queries:
                await volume.rmdir(source, b"a")
                while not isinstance(world.machine.query([api.GetAttr(removed)])[0], api.Failed):  # noqa: ASYNC110
                    await trio.sleep(0.01)

        world.member.before.append(meanwhile)
        cloned = await volume.clone(source, ROOT_INO, b"e")
        assert list(await tree_of(volume, cloned.ino)) == [b"", b"/a", b"/b", b"/b/f"]
    world.check()


@pytest.mark.parametrize("removed", [b"f", b"a", b"b"])
async def test_what_is_removed_of_a_clone_meanwhile_is_told_in_words(
    removed: bytes, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """As soon as it is there: a file that is to get its data, a directory its entries, an empty one its times."""
    monkeypatch.setattr(cloning, "BATCH_OPS_MAX", 1)
    world = World()
    async with world.mount(leases=False) as volume, world.mount(leases=False) as other:
        source = (await other.mkdir(ROOT_INO, b"d", 0o755, 0, 0)).ino
        await write(other, source, b"f", (0, b"data"))
        await write(other, (await other.mkdir(source, b"a", 0o755, 0, 0)).ino, b"g")
        await other.mkdir(source, b"b", 0o755, 0, 0)

        async def meanwhile(request: object) -> None:
            op = request.ops[0] if isinstance(request, api.Submit) else None
            if isinstance(op, api.Make) and op.name == removed:
                world.member.after.clear()
                await (other.unlink if removed == b"f" else other.rmdir)(op.parent, removed)
                await trio.sleep(4 * SESSION_RENEW_S)  # until no session may have it open

        world.member.after.append(meanwhile)
        with pytest.raises(FsError, match="was removed") as caught:
            await volume.clone(source, ROOT_INO, b"e")
        assert "inode" not in caught.value.detail


async def test_a_source_or_a_place_that_has_just_gone_is_told_in_words() -> None:
    async with World().mount(leases=False) as volume:
        source, gone = await write(volume, ROOT_INO, b"f"), 1 << 40
        with pytest.raises(FsError, match="it was removed while it was cloned"):
            await volume.clone(gone, ROOT_INO, b"e")
        with pytest.raises(FsError, match="the directory for the clone was removed"):
            await volume.clone(source, gone, b"e")


async def test_a_clone_inside_its_source_ends() -> None:
    async with World().mount() as volume:
        with pytest.raises(FsError, match="inside its source"):
            await volume.clone(ROOT_INO, ROOT_INO, b"snapshot")


async def test_a_lone_symlink_and_an_empty_file() -> None:
    world = World()
    async with world.mount() as volume:
        link = (await volume.symlink(ROOT_INO, b"l", b"nowhere", 1, 2)).ino
        empty = await write(volume, ROOT_INO, b"e")
        for ino, name in ((link, b"l2"), (empty, b"e2")):
            cloned = await volume.clone(ino, ROOT_INO, name)
            assert await tree_of(volume, cloned.ino) == await tree_of(volume, ino)


async def test_a_user_makes_nothing_that_belongs_to_others() -> None:
    world = World()
    async with world.mount() as volume:
        top = (await volume.mkdir(ROOT_INO, b"top", 0o2755, 5, 6)).ino
        theirs = await write(volume, top, b"theirs", (0, b"data"), mode=0o4755)
        mine = await write(volume, top, b"mine", (0, b"data"), mode=0o4750)
        await volume.setattr(mine, uid=9, gid=11)
        await volume.setattr(mine, mode=0o4750)
        for ino in (theirs, mine):
            await volume.setxattr(ino, b"user.a", b"1", 0)
            await volume.setxattr(ino, b"trusted.b", b"2", 0)
        user = cloning.User(9, 10, frozenset({11}))
        made = (await volume.clone(top, ROOT_INO, b"copy", user=user)).ino
        attr = await volume.getattr(made)
        assert (attr.uid, attr.gid, stat.S_IMODE(attr.mode)) == (9, 10, 0o755)
        other = (await volume.lookup(made, b"theirs")).ino
        own = (await volume.lookup(made, b"mine")).ino
        attr = await volume.getattr(other)
        assert (attr.uid, attr.gid, stat.S_IMODE(attr.mode)) == (9, 10, 0o755)
        attr = await volume.getattr(own)
        assert (attr.uid, attr.gid, stat.S_IMODE(attr.mode)) == (9, 11, 0o4750)
        for ino in (other, own):
            assert list(await volume.listxattr(ino)) == [b"user.a"]
            assert await contents(volume, ino) == b"data"
        await volume.setattr(mine, gid=12)
        await volume.setattr(mine, mode=0o2750)
        attr = await volume.getattr((await volume.clone(mine, ROOT_INO, b"not his group", user=user)).ino)
        assert (attr.uid, attr.gid, stat.S_IMODE(attr.mode)) == (9, 10, 0o750)
        await volume.mknod(top, b"device", stat.S_IFCHR | 0o600, 0x103, 0, 0)
        with pytest.raises(FsError) as refused:
            await volume.clone(top, ROOT_INO, b"again", user=user)
        assert refused.value.code is Code.PERMISSION
    world.check()


async def test_a_clone_has_the_lists_of_its_original_and_no_others() -> None:
    perms = {acl.USER_OBJ: 7, acl.USER: 7, acl.GROUP_OBJ: 0, acl.MASK: 7, acl.OTHER: 0}
    entries = acl.encode([acl.Entry(tag, perm, 1000 if tag == acl.USER else 0) for tag, perm in perms.items()])
    world = World()
    async with world.mount() as volume:
        top = (await volume.mkdir(ROOT_INO, b"top", 0o755, 5, 6)).ino
        below = (await volume.mkdir(top, b"below", 0o755, 5, 6)).ino
        await write(volume, below, b"older than the list", (0, b"data"))
        for ino in (ROOT_INO, below):
            await volume.setxattr(ino, acl.DEFAULT, entries)
        await write(volume, below, b"newer", (0, b"data"))
        cloned = await volume.clone(top, ROOT_INO, b"copy")
        assert await tree_of(volume, cloned.ino) == await tree_of(volume, top)
    world.check()


@pytest.mark.parametrize("source", [b"top", b"file"])
async def test_a_clone_is_its_makers_alone_until_it_is_complete(source: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else its owner could have what is still to come inherit a list, and the group of its place could read it."""
    monkeypatch.setattr(cloning, "BATCH_OPS_MAX", 4)
    perms = {acl.USER_OBJ: 7, acl.USER: 5, acl.GROUP_OBJ: 0, acl.MASK: 5, acl.OTHER: 0}
    entries = acl.encode([acl.Entry(tag, perm, 1000 if tag == acl.USER else 0) for tag, perm in perms.items()])
    world = World()
    async with world.mount() as volume, world.mount() as other:
        shared = (await volume.mkdir(ROOT_INO, b"shared", 0o2775, 0, 100)).ino
        await volume.setattr(shared, mode=0o2775)
        await write(volume, (await volume.mkdir(ROOT_INO, b"top", 0o750, 5, 6)).ino, b"f", (0, b"data"))
        await write(volume, ROOT_INO, b"file", (0, b"data"), mode=0o6750)
        ino = (await volume.lookup(ROOT_INO, source)).ino
        for name in (b"user.a", b"user.b", b"user.c", acl.ACCESS):
            await volume.setxattr(ino, name, entries)
        seen: list[api.Attr] = []
        submit = cloning.Cloner._submit

        async def looking(cloner: cloning.Cloner) -> None:
            await submit(cloner)
            seen.append(await other.lookup(shared, b"copy"))

        monkeypatch.setattr(cloning.Cloner, "_submit", looking)
        cloned = await volume.clone(ino, shared, b"copy")
        assert {(attr.uid, attr.mode & 0o4077) for attr in seen[:-1]} == {(0, 0)}
        assert await tree_of(volume, cloned.ino) == await tree_of(volume, ino)
        monkeypatch.undo()
        cloned = await volume.clone(ino, shared, b"his", user=cloning.User(9, 10, frozenset()))
        attr = await volume.getattr(cloned.ino)
        assert (attr.uid, attr.gid, stat.S_IMODE(attr.mode)) == (9, 100, 0o2750 if source == b"top" else 0o750)
    world.check()


async def test_a_list_that_its_place_gets_at_the_last_moment_is_not_inherited(monkeypatch: pytest.MonkeyPatch) -> None:
    perms = {acl.USER_OBJ: 7, acl.USER: 7, acl.GROUP_OBJ: 0, acl.MASK: 7, acl.OTHER: 0}
    entries = acl.encode([acl.Entry(tag, perm, 1000 if tag == acl.USER else 0) for tag, perm in perms.items()])
    world = World()
    async with world.mount() as volume, world.mount() as other:
        ino = await write(volume, ROOT_INO, b"file", (0, b"data"))
        number = cloning.Cloner._ino

        async def overtaken(cloner: cloning.Cloner) -> int:
            await other.setxattr(ROOT_INO, acl.DEFAULT, entries)
            return await number(cloner)

        monkeypatch.setattr(cloning.Cloner, "_ino", overtaken)
        assert not await volume.listxattr((await volume.clone(ino, ROOT_INO, b"copy")).ino)
    world.check()


@pytest.mark.parametrize("executed", [False, True])
async def test_a_clone_whose_session_ends_is_complete_or_says_why_not(
    executed: bool, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    """At each of its requests in turn."""
    monkeypatch.setattr(cloning, "BATCH_OPS_MAX", 4)
    world, left, failed = World(), 0, 0
    async with world.mount(leases=False) as volume:
        top = (await volume.mkdir(ROOT_INO, b"top", 0o755, 0, 0)).ino
        for parent in (top, (await volume.mkdir(top, b"below", 0o755, 0, 0)).ino):
            await write(volume, parent, b"f", (0, b"data"))
        wanted = await tree_of(volume, top)

        def end(request: object) -> None:
            nonlocal left
            left -= isinstance(request, (api.Read, api.Submit))
            if not left:
                left = -1
                world.expire(volume._session.id)

        for number in range(1, 100):
            left, rules = number, world.member.after if executed else world.member.before
            rules.append(end)
            try:
                cloned = await volume.clone(top, ROOT_INO, b"%d" % number)
            except FsError as error:
                assert error.code is Code.IO and "ended before the clone was complete" in error.detail
                cloned, failed = None, failed + 1
            rules.clear()
            assert cloned is None or await tree_of(volume, cloned.ino) == wanted
            if left > 0:
                break
        assert left > 0 and failed
    world.check()
