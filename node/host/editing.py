"""Members and chunk servers come and go in a cluster.toml that people edit too: all else stays as it was written."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import stat
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from node.host.cluster import ChunkServer, Member
from node.host.paths import replace_file
from node.host.tomlwriter import dumps

Entries = list[dict[str, Any]]


@contextlib.contextmanager
def alone_with(path: Path) -> Iterator[None]:
    """Wait until nobody else changes this cluster.toml, and have others wait meanwhile. ``add_process`` and
    ``remove_process`` are called inside it. Not to be nested."""
    directory = os.open(path.resolve().parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        yield
    finally:
        os.close(directory)


def add_process(path: Path, entry: Member | ChunkServer) -> None:
    """Put an entry behind the others of its kind, unless one has its name; of a member, name and number. Durable on
    return."""
    kind, new = _kind_of(entry), msgspec.to_builtins(entry)

    def in_tree(old: Entries) -> Entries:
        if any((one["name"], one.get("id")) == (entry.name, new.get("id")) for one in old):
            return old
        return [*[one for one in old if one["name"] != entry.name], new]

    def in_text(text: str) -> str:
        text = _without(text, kind, entry.name)
        end = max([table.end() for table in _tables(text, kind)], default=len(text))
        return f"{text[:end]}\n{dumps({kind: [new]})}{text[end:]}"

    _edit(path, kind, in_tree, in_text)


def remove_process(path: Path, entry: Member | ChunkServer) -> None:
    """Take the entry of this name out, unless it is the last member. Durable on return."""
    kind = _kind_of(entry)

    def in_tree(old: Entries) -> Entries:
        left = [one for one in old if one["name"] != entry.name]
        return left if left or kind == "servers" else old

    _edit(path, kind, in_tree, lambda text: _without(text, kind, entry.name))


def _kind_of(entry: Member | ChunkServer) -> str:
    return "members" if isinstance(entry, Member) else "servers"


def _without(text: str, kind: str, name: str) -> str:
    for table in _tables(text, kind):
        if tomllib.loads(table[0])[kind][0].get("name") == name:
            return text[: table.start()] + text[table.end() :].removeprefix("\n")
    return text


def _tables(text: str, kind: str) -> list[re.Match[str]]:
    """Each from its header to its last key: comments behind that are about what follows."""
    return list(re.finditer(rf"(?m)^[ \t]*\[\[{kind}\]\].*\n(?:(?:[ \t]*(?:#.*)?\n)*[ \t]*[^\s#\[].*\n)*", text))


def _edit(path: Path, kind: str, in_tree: Callable[[Entries], Entries], in_text: Callable[[str], str]) -> None:
    """Change the file, through a symlink, keeping mode and owner. Where the entries are written in a way that
    ``in_text`` does not understand, it is written anew."""
    path = path.resolve()
    text, status = path.read_text(encoding="utf-8").removesuffix("\n") + "\n", path.stat()
    tree = {kind: [], **tomllib.loads(text)}
    wanted = tree | {kind: in_tree(tree[kind])}
    if wanted == tree:
        return
    written = dumps(wanted)
    with contextlib.suppress(tomllib.TOMLDecodeError):
        edited = in_text(text)
        if {kind: [], **tomllib.loads(edited)} == wanted:
            written = edited
    replace_file(path, written.encode(), stat.S_IMODE(status.st_mode), owner=(status.st_uid, status.st_gid))
