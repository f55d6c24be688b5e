"""Access control lists and other extended attributes cost no request for each file. That what a mount makes of them by
itself is right is shown in ``test_alone.py`` and ``test_remembered.py``."""

from __future__ import annotations

import random

from metadata import acl
from node.wire.limits import XATTRS_TOLD_BYTES

from .world import World, own_directory

NOBODY = 0xFFFFFFFF


def acl_of(users: int, mode: int) -> bytes:
    """A list that names so many users, and goes with this mode."""
    tags = [acl.USER_OBJ, *[acl.USER] * users, acl.GROUP_OBJ, *[acl.MASK][:users], acl.OTHER]
    entries = [acl.Entry(tag, 7, number if tag == acl.USER else NOBODY) for number, tag in enumerate(tags)]
    return acl.encode(acl.with_bits(entries, mode))


def some_acl(rng: random.Random) -> bytes:
    """Empty, a mode, a usual one, one that does not come unasked, or one that only the service takes."""
    return b"" if rng.random() < 0.1 else acl_of(rng.choice((0, 1, 1, 2, 2, 200, 600)), rng.randrange(0o1000))


async def test_lists_are_handed_down_and_changed_without_asking() -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        top = await own_directory(volume)
        world.member.requests.clear()
        await volume.setxattr(top, acl.DEFAULT, acl_of(1, 0o770))
        below = await volume.mkdir(top, b"d", 0o777, 0, 0, umask=0o077)
        file = await volume.mknod(below.ino, b"f", 0o100666, 0, 0, 0)
        assert (below.mode, file.mode) == (0o40770, 0o100660)
        await volume.setattr(file.ino, mode=0o640)
        assert await volume.getxattr(file.ino, acl.ACCESS) == acl_of(1, 0o640)
        await volume.setxattr(file.ino, acl.ACCESS, acl_of(0, 0o600))
        await volume.removexattr(below.ino, acl.DEFAULT)
        assert await volume.listxattr(file.ino) == [] and await volume.listxattr(below.ino) == [acl.ACCESS]
        assert not world.member.requests
    world.check()


async def test_a_long_default_list_is_asked_for_once() -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        top = await own_directory(volume)
        await volume.setxattr(top, acl.DEFAULT, acl_of(200, 0o770))
        await volume.syncfs()
        volume._session.leases.facts.drop_xattrs(top)
        world.member.requests.clear()
        for name in (b"a", b"b", b"c"):
            file = await volume.mknod(top, name, 0o100666, 0, 0, 0)
            assert await volume.getxattr(file.ino, acl.ACCESS) == acl_of(200, 0o660)
        assert len(world.member.requests) == 1
    world.check()


async def test_who_asks_for_one_attribute_is_told_all_where_they_are_small() -> None:
    world = World(alone=True)
    async with world.mount() as volume:
        top = await own_directory(volume)
        for value, questions in ((b"small", 1), (bytes(XATTRS_TOLD_BYTES), 3)):
            await volume.setxattr(top, b"user.a", b"")
            await volume.setxattr(top, b"user.b", value)
            await volume.syncfs()
            volume._session.leases.facts.drop_xattrs(top)
            world.member.requests.clear()
            assert [await volume.getxattr(top, name) for name in await volume.listxattr(top)] == [b"", value]
            assert len(world.member.requests) == questions
