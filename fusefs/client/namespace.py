"""Names and attributes: answered from the cache or changed here where leases allow, else by the service."""

from __future__ import annotations

import stat
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Optional

import trio
from msgspec.structs import replace

from fusefs.client.claims import Claims
from fusefs.client.closing import Closing
from fusefs.client.coming import Coming
from fusefs.client.facts import ABSENT
from fusefs.client.files import File, Files
from fusefs.client.holds import Holds, Last
from fusefs.client.local import Local
from fusefs.client.prefetch import Prefetch
from fusefs.client.purges import between_purges
from fusefs.client.questions import ALONG_S
from fusefs.client.results import expect
from fusefs.client.session import Session
from fusefs.client.writeback import WriteBack
from metadata import api
from metadata.api import Attr
from node.wire.errors import Code, FsError


class Namespace:
    """See Volume for the contracts."""

    def __init__(
        self,
        session: Session,
        files: Files,
        writeback: WriteBack,
        holds: Holds,
        prefetch: Prefetch,
        local: Local,
        closing: Closing,
        claims: Claims,
        coming: Coming,
    ) -> None:
        self._local = local
        self._closing = closing
        self._claims = claims
        self._coming = coming
        self._session = session
        self._files = files
        self._writeback = writeback
        self._holds = holds
        self._prefetch = prefetch

    async def lookup(self, parent: int, name: bytes) -> Attr:
        leases = self._session.leases
        known = self._remembered(parent, name)
        if known is None and await self._coming.arrives(parent):
            known = self._remembered(parent, name)
        if known is not None:
            return known
        try:
            result = await self._ask(parent, name)
        except FsError as error:
            if error.code is Code.NOT_FOUND:
                self._holds.drop_hint(parent, name)
                leases.sought(parent, name, found=False)
                self._prefetch.missed(parent, name, absent=True)
            raise
        self._holds.hint(parent, name, leases.name(parent, name, self._session.now_s()) or result.attr.ino)
        leases.sought(parent, name, found=True)
        self._prefetch.missed(parent, name)
        return self._files.overlay(result.attr)

    async def _ask(self, parent: int, name: bytes) -> api.AttrResult:
        query, deadline = api.Lookup(parent, name), self._session.deadline()
        if along := self._prefetch.along(parent, name):
            with trio.move_on_after(ALONG_S):
                return expect((await self._session.read(query, *along, deadline=deadline))[0], api.AttrResult)
            self._prefetch.held_up(parent)
        elif known := await self._ask_by_number(parent, name, deadline):
            return known
        return await self._session.query(query, api.AttrResult, deadline)

    async def _ask_by_number(self, parent: int, name: bytes, deadline: float) -> Optional[api.AttrResult]:
        """A question about a name that is known here waits until the journal has brought all changes of the directory;
        one about its inode does not. None: nothing would be gained, or leases do not vouch for both now."""
        leases, now_s = self._session.leases, self._session.now_s
        ino = leases.name(parent, name, now_s())
        if not ino or not self._session.journal.concerns((parent,)):
            return None
        with trio.move_on_after(ALONG_S):  # behind the journal after all it might outlast the look-up's deadline
            await self._session.read(api.GetAttr(ino), deadline=deadline)
        attr = leases.attr(ino, now_s()) if leases.name(parent, name, now_s()) == ino else None
        return None if attr is None else api.AttrResult(attr)

    def _remembered(self, parent: int, name: bytes) -> Optional[Attr]:
        """Answer from memory. Raises NOT_FOUND for a name that is known not to exist."""
        leases = self._session.leases
        now_s = self._session.now_s()
        ino = leases.name(parent, name, now_s)
        if ino == ABSENT:
            self.found(parent, name, None)
            raise FsError(Code.NOT_FOUND, "no such name")
        attr = None if ino is None else leases.attr(ino, now_s)
        if attr is None:
            return None
        self.found(parent, name, attr)
        return self._files.overlay(attr)

    def found(self, parent: int, name: bytes, attr: Optional[Attr]) -> None:
        """Somebody is told from memory what a name means; None: nothing."""
        self._session.leases.sought(parent, name, found=attr is not None)
        if attr is None:
            self._session.leases.hits += 1
            self._holds.drop_hint(parent, name)
        else:
            self._holds.hint(parent, name, attr.ino)
            self._prefetch.found(parent, attr)

    async def getattr(self, ino: int) -> Attr:
        file, refused = self._files.get(ino), False
        if file is not None and file.dead is None and not file.placed:
            try:
                await self._writeback.flush(file)
            except FsError:
                refused = True  # told to the writers
        attr = self._session.leases.attr(ino, self._session.now_s()) or self._holds.last(ino)
        if attr is None:
            attr = (await self._session.query(api.GetAttr(ino), api.AttrResult)).attr
        if refused and file is not None and file.private and not file.placed:  # what is dirty goes behind the end
            return replace(self._files.overlay(attr), size=attr.size + file.dirty.bytes)
        return self._files.overlay(attr)

    def may_change_elsewhere(self, ino: int) -> bool:
        """Whether another mount may have changed an inode by itself. Any lease here rules that out."""
        leases, now_s = self._session.leases, self._session.now_s()
        return not leases.alone(ino, now_s) and leases.attr(ino, now_s) is None

    async def collect(self, ino: int) -> None:
        """Return when what other mounts have changed of an inode by themselves is durable: they bring it before a
        question is answered."""
        if self.may_change_elsewhere(ino):
            await self._session.read(api.GetAttr(ino))  # it may be gone

    async def setattr(self, op: api.SetAttr, opened: Optional[File] = None) -> Attr:
        if opened is not None:
            opened.check()
        file = self._files.get(op.ino)
        result = await self._here(op.ino, lambda: self._set_here(op, file, opened), data=bool(op.size))
        if result is None:
            there = partial(self._set_there, op, file, opened.incarnation if opened else None, self._session.standing)
            result = await between_purges(there, self._session.deadline())
        if file is not None and op.size is not None and file.dead is None:
            file.truncated(op.size)
        if op.size == 0:
            self._writeback.losses.forget(op.ino)
        if file is not None:
            file.note(result.attr)
        return self._files.overlay(result.attr)

    async def make(
        self, parent: int, name: bytes, mode: int, uid: int, gid: int, *, rdev: int = 0, target: bytes = b"",
        exclusive: bool = True, umask: int = 0,
    ) -> api.Made:
        """Create a name. Without ``exclusive`` an existing inode may be returned."""
        op = api.Make(parent, name, mode, uid, gid, rdev=rdev, target=target, exclusive=exclusive, umask=umask)
        made = self._local.make(op) or await self._make_asking(op)
        self._holds.hint(parent, name, made.attr.ino)
        return made

    async def _make_asking(self, op: api.Make) -> api.Made:
        """Have the service make a name; unless it will do to claim the directory, or to ask what that hands down."""
        under = self._session.standing
        if await self._claims.directory(op.parent) and (made := self._local.make(op)):
            return made
        parent = self._local.owned(op.parent)
        if parent and parent.attr and parent.attr.flags & api.ATTR_DEFAULT_ACL and api.acl.DEFAULT not in parent.xattrs:
            await self._session.read(api.GetXattr(op.parent, api.acl.DEFAULT))
            self._session.believe(under)
            if made := self._local.make(op):
                return made
        return await self._session.change(op, api.Made, under=under)

    async def mkdir(self, parent: int, name: bytes, mode: int, uid: int, gid: int, umask: int) -> Attr:
        return (await self.make(parent, name, stat.S_IFDIR | stat.S_IMODE(mode), uid, gid, umask=umask)).attr

    async def symlink(self, parent: int, name: bytes, target: bytes, uid: int, gid: int) -> Attr:
        return (await self.make(parent, name, stat.S_IFLNK | 0o777, uid, gid, target=target)).attr

    async def link(self, ino: int, parent: int, name: bytes) -> Attr:
        op = api.Link(ino, parent, name)
        under = self._session.standing
        result = self._link_here(op)
        if result is None and await self._claims.directory(parent):
            result = self._link_here(op)
        if result is None and self._local.owned(parent) is not None and await self._claims.file(ino):
            result = self._link_here(op)
        file = self._files.get(ino)
        if result is None:
            if file is not None and not _at_rest(file):
                await self._writeback.flush(file)
            result = await self._session.change(op, api.AttrResult, under=under)
        self._holds.hint(parent, name, ino)
        return self._files.overlay(result.attr)

    def _link_here(self, op: api.Link) -> Optional[api.AttrResult]:
        return self._local.link(op) if self._sealed(self._files.get(op.ino)) else None

    async def remove(self, op: api.Remove) -> None:
        parent, name = op.parent, op.name
        if self._remove_here(op):
            return
        under = self._session.standing
        if await self._claims.name(parent, name) and self._remove_here(op):
            return
        ino = self._meant(parent, name)
        await self._changed(ino)
        last = self._last(ino)
        with self._holds.unnaming((parent, name)), self._holds.removing(ino) as not_held:
            removed = await self._session.change(replace(op, not_held=not_held), api.Removed, under=under)
            self._holds.removed(removed.ino, removed.nlink, removed.held, last(removed.ino))

    async def rename(self, op: api.Rename, whiteout: Optional[tuple[int, int]]) -> None:
        parent, name, new_parent, new_name = op.parent, op.name, op.new_parent, op.new_name
        under = self._session.standing
        if whiteout is None and (self._rename_here(op) or await self._rename_later(op, under)):
            return
        await self._flush_source(parent, name)
        if op.flags & api.RENAME_EXCHANGE:
            await self._flush_source(new_parent, new_name)
        victim = self._meant(new_parent, new_name)
        moved = self._meant(parent, name)
        await self._changed(victim)
        last = self._last(victim)
        names = (parent, name), (new_parent, new_name)
        with self._holds.unnaming(*names), self._holds.removing(victim if victim != moved else 0) as not_held:
            op = replace(op, not_held=not_held)
            ops = [op] if whiteout is None else [op, api.Make(parent, name, stat.S_IFCHR, *whiteout)]  # device 0, 0
            results = await self._session.submit(*ops, stop_on_error=True, under=under)
            renamed = expect(results[0], api.Renamed)
            if whiteout is not None:
                expect(results[1], api.Made)
            if renamed.replaced:
                self._holds.removed(renamed.replaced, renamed.replaced_nlink, renamed.held, last(renamed.replaced))
        if whiteout is not None:
            await self._learn_names(*names)
        await self._learn_anew(moved, victim)

    async def _rename_later(self, op: api.Rename, under: int) -> bool:
        """Rename here after all, where it will do to store the file first, or to have others let go of something."""
        source, target = (op.parent, op.name), (op.new_parent, op.new_name)
        if not self._secure(op):
            await self._flush_source(*source)
            self._session.believe(under)
            if self._rename_here(op):
                return True
        # Who replaces files by new ones, as sed -i does, goes through the names that are replaced
        if await self._claims.name(*(target if self._claims.replaces(*target) else source)) and self._rename_here(op):
            return True
        leaves_ours = self._local.owned(op.parent) is not None
        return leaves_ours and await self._claims.directory(op.new_parent) and self._rename_here(op)

    def _as_it_is(self, ino: int, now_s: float) -> Optional[Last]:
        attr = self._session.leases.attr(ino, now_s)
        return None if attr is None else Last(attr, self._session.leases.xattrs(ino, now_s) == [])

    def _last(self, ino: int) -> Callable[[int], Optional[Last]]:
        """Before a removal is sent that means ``ino``. The result tells how the inode was that has been removed;
        None where that is another one, or somebody may have changed it meanwhile: another mount, or this one."""
        leases, now_s = self._session.leases, self._session.now_s()
        last, ticket = self._as_it_is(ino, now_s), leases.ask(now_s)
        return lambda removed: last if removed == ino and not leases.altered_since(ticket, ino) else None

    async def _learn_anew(self, *inos: int) -> None:
        """Have the sizes of these known again where they are open and this mount's alone: else what is appended to them
        could not go in its place among all else that is done here."""
        for ino in inos:
            file = self._files.get(ino) if ino else None
            if file is not None and file.private and self._session.leases.attr(ino, self._session.now_s()) is None:
                with suppress(FsError):  # it may have been removed since
                    await self._session.query(api.GetAttr(ino), api.AttrResult)

    async def _learn_names(self, *names: tuple[int, bytes]) -> None:
        """Have leases on these. The kernel is made to forget a renamed name that has none, and with it all others where
        the directory is in use; so it would lose an overlayfs that tries a whiteout while it is being mounted."""
        for parent, name in names:
            with suppress(FsError):  # others may have removed it since
                await self.lookup(parent, name)

    # --- changed here -------------------------------------------------------------------------------------------

    def _sealed(self, file: Optional[File]) -> bool:
        """Whether the data of a file is in the journal, with room for it, or nowhere but at the service."""
        return file is None or _at_rest(file) or (self._closing.servers_have_room and self._closing.seal(file))

    def _set_here(self, op: api.SetAttr, file: Optional[File], opened: Optional[File]) -> Optional[api.AttrResult]:
        """Attributes may be set before data that the journal has not; a size may not."""
        if opened is not None:
            opened.check()  # its session may have ended during a claim, and the leases be those of the next
        record = self._local.owned(op.ino) if op.drop_setid else None
        if record is not None and record.attr is not None and record.attr.mode & (stat.S_ISUID | stat.S_ISGID):
            self._session.recalls.changing((op.ino,))  # the answer to a write or an open tells the kernel no mode
        if op.size is not None and file is not None and not _at_rest(file):
            return self._closing.erase(file, op.size, None, lambda gone: self._local.set_attr(op, gone))
        return self._local.set_attr(op) if self._free(file) else None

    async def _set_there(
        self, op: api.SetAttr, file: Optional[File], incarnation: Optional[int], under: int
    ) -> api.AttrResult:
        if file is None or _at_rest(file):
            return await self._session.change(op, api.AttrResult, incarnation, under)
        return expect((await self._writeback.flush(file, op, cut=op.size))[0], api.AttrResult)

    def _free(self, file: Optional[File]) -> bool:
        """Whether attributes of a file may be changed now. Where others wait to be granted a wish, behind them."""
        return file is None or _at_rest(file) or (not file.wishes and self._closing.seal(file))

    async def _here(
        self, ino: int, change: Callable[[], Optional[api.AttrResult]], *, data: bool = False
    ) -> Optional[api.AttrResult]:
        """Change attributes by ourselves, if need be once others have let go of the inode. ``data``: as of a claim."""
        result = change() if self._lasts(ino) else None
        if result is None and await self._claims.file(ino, data=data) and self._lasts(ino):
            result = change()
        return result

    def _lasts(self, ino: int) -> bool:
        """Not so what is removed and not open here: it ends when others let go of it, whatever we have leased."""
        record = self._local.owned(ino)
        return record is None or record.attr is None or record.attr.nlink > 0 or self._files.opened(ino)

    def _vouched(self, ino: int) -> Optional[tuple[int, ...]]:
        """What a removal says of an inode; None: another removal of it is under way."""
        if self._holds.is_removing(ino):
            return None
        return () if self._files.opened(ino) else (ino,)

    def _remove_here(self, op: api.Remove) -> bool:
        parent, name = op.parent, op.name
        leases, now_s = self._session.leases, self._session.now_s()
        ino = leases.name(parent, name, now_s)
        not_held = self._vouched(ino) if ino else ()
        if ino is None or not_held is None:
            return False
        self._closing.catch_up(self._files.get(ino))
        last, unseen = self._as_it_is(ino, now_s), leases.unseen(ino)
        removed = self._local.remove(replace(op, not_held=not_held))
        if removed is None:
            return False
        self._holds.drop_hint(parent, name)
        self._holds.removed(removed.ino, removed.nlink, removed.held, last, unseen=unseen)
        return True

    def _secure(self, op: api.Rename) -> bool:
        """See to it that the bytes of a file which replaces another are stored before that. False: it takes a wait."""
        leases, now_s = self._session.leases, self._session.now_s()
        if not self._writeback.dirty or op.flags or not leases.name(op.new_parent, op.new_name, now_s):
            return True
        file = self._files.get(leases.name(op.parent, op.name, now_s) or 0)
        if file is None or _at_rest(file):
            return True
        return self._sealed(file) and not file.unsealed and self._session.journal.secure(file)

    def _rename_here(self, op: api.Rename) -> bool:
        parent, name, new_parent, new_name = op.parent, op.name, op.new_parent, op.new_name
        leases, now_s = self._session.leases, self._session.now_s()
        ino, other = leases.name(parent, name, now_s), leases.name(new_parent, new_name, now_s)
        if not ino or other is None or not self._secure(op) or not self._sealed(self._files.get(ino)):
            return False
        self._writeback.losses.tell_renamer(ino)
        not_held = self._vouched(other) if other else ()
        if not_held is None:
            return False
        self._closing.catch_up(self._files.get(other))
        last, unseen = self._as_it_is(other, now_s) if other else None, leases.unseen(other)
        renamed = self._local.rename(replace(op, not_held=not_held))
        if renamed is None:
            return False
        self._holds.drop_hint(parent, name)
        self._holds.hint(new_parent, new_name, ino)
        if renamed.replaced:
            self._holds.removed(renamed.replaced, renamed.replaced_nlink, renamed.held, last, unseen=unseen)
        return True

    # --- helpers ------------------------------------------------------------------------------------------------

    def _meant(self, parent: int, name: bytes) -> int:
        """What a name was last known to mean; 0: unknown."""
        return self._session.leases.name(parent, name, self._session.now_s()) or self._holds.hinted(parent, name)

    async def _source(self, parent: int, name: bytes) -> int:
        """What is about to be renamed; 0: nothing. Then the rename says so itself, or another mount has been here."""
        ino = self._meant(parent, name)
        if not ino:
            try:
                ino = (await self.lookup(parent, name)).ino
            except FsError as error:
                if error.code is not Code.NOT_FOUND:
                    raise
        return ino

    async def _flush_source(self, parent: int, name: bytes) -> None:
        """Rule 11: a name moves only after its data is committed."""
        if not self._writeback.dirty and not self._writeback.losses:
            return
        ino = await self._source(parent, name)
        file = self._files.get(ino)
        if file is not None and not file.idle_data and file.dead is None and not file.removed:
            await self._writeback.flush(file, carry=True)
        self._writeback.losses.tell_renamer(ino)  # only now: the journal gives bytes up without failing who waits

    async def _changed(self, ino: int) -> None:
        """Return when no truncation or the like of this inode is under way: it would find the inode gone."""
        file = self._files.get(ino) if ino else None
        if file is not None and file.changing:
            await self._writeback.changed(file, self._session.deadline())

    async def readlink(self, ino: int) -> bytes:
        target = self._session.leases.target(ino, self._session.now_s())
        if target is None:
            target = (await self._session.query(api.ReadLink(ino), api.Target)).target
        return target

    # --- extended attributes ------------------------------------------------------------------------------------

    async def getxattr(self, ino: int, name: bytes, *, held: bool = False) -> bytes:
        value = self._xattr(ino, name)
        if value is None:
            value = (await self._session.query(api.GetXattr(ino, name), api.Value, held=held)).value
        return value

    def _xattr(self, ino: int, name: bytes) -> Optional[bytes]:
        """The value of an extended attribute; None: ask. Raises NO_ATTRIBUTE where it is known not to be set."""
        leases, now_s = self._session.leases, self._session.now_s()
        attr = leases.attr(ino, now_s) if name in api.acl.FLAGS else None
        lacks = attr is not None and not attr.flags & api.acl.FLAGS[name]
        known = (None,) if lacks or self._holds.bare(ino) else leases.xattr(ino, name, now_s)
        if known == (None,):
            raise FsError(Code.NO_ATTRIBUTE, name.decode(errors="replace"))
        return None if known is None else known[0]

    async def setxattr(
        self, ino: int, name: bytes, value: bytes, flags: int, drop_setgid: bool, owner: Optional[int]
    ) -> None:
        op = api.SetXattr(ino, name, value, flags, drop_setgid, owner)
        await self._change_xattr(op, lambda: self._local.set_xattr(op))

    async def _change_xattr(
        self, op: api.SetXattr | api.RemoveXattr, change: Callable[[], Optional[api.AttrResult]]
    ) -> None:
        file = self._files.get(op.ino)
        result = await self._here(op.ino, lambda: change() if self._free(file) else None)
        if result is None:
            await self._session.change(op, api.AttrResult)
        elif file is not None:
            file.note(result.attr)

    async def listxattr(self, ino: int) -> list[bytes]:
        known = [] if self._holds.bare(ino) else self._session.leases.xattrs(ino, self._session.now_s())
        return list((await self._session.query(api.ListXattr(ino), api.Names)).names) if known is None else known

    async def removexattr(self, ino: int, name: bytes, owner: Optional[int] = None) -> None:
        self._xattr(ino, name)
        op = api.RemoveXattr(ino, name, owner)
        await self._change_xattr(op, lambda: self._local.remove_xattr(op))


def _at_rest(file: File) -> bool:
    """Whether no data of a file is under way, or ever will be."""
    return file.idle_data or file.dead is not None
