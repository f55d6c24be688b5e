"""Commands change cluster.toml, and so do people."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from node.host.cluster import ChunkServer, Member, load_cluster
from node.host.editing import add_process, alone_with, remove_process

HEAD = f'# ask Ann\ncluster_id = "{"a" * 32}"\ntransport = "ipc"\n'
MEMBER = '\n[[members]]\nid = 1\nname = "metadata-1"\naddress = "ipc://m"\npeer_address = "ipc://p"\n'
FIRST = '\n[[servers]]\nname = "storage-1"  # in the cellar\n\n# the large disk\naddress = "ipc://s1"\n'
SECOND = '\n[[servers]]\nname = "storage-2"\naddress = "ipc://s2"\ncapacity_bytes = "2TiB"\n'
TUNED = '\n# the line is slow\n[client]\nrequest_timeout = "2min"\n'


def server(number: int) -> ChunkServer:
    return ChunkServer(name=f"storage-{number}", address=f"ipc://s{number}")


def names(path: Path) -> list[str]:
    return [entry.name for entry in load_cluster(path).processes]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    made = tmp_path / "cluster.toml"
    made.write_text(HEAD + MEMBER + FIRST + SECOND + TUNED)
    return made


@pytest.mark.parametrize("entry", [server(3), Member(id=2, name="m", address="ipc://a", peer_address="ipc://b")])
def test_what_comes_and_goes_leaves_the_text_as_it_was(path: Path, entry: Member | ChunkServer) -> None:
    before = path.read_text()
    add_process(path, entry)
    add_process(path, entry)
    assert names(path).count(entry.name) == 1 and path.read_text().endswith(TUNED)
    remove_process(path, entry)
    remove_process(path, entry)
    assert path.read_text() == before


def test_a_server_takes_its_own_comments_along_and_no_others(path: Path) -> None:
    remove_process(path, server(1))
    assert path.read_text() == HEAD + MEMBER + SECOND + TUNED
    remove_process(path, server(2))
    remove_process(path, load_cluster(path).members[0])  # the last one stays
    assert path.read_text() == HEAD + MEMBER + TUNED
    add_process(path, server(3))
    assert names(path) == ["metadata-1", "storage-3"] and TUNED in path.read_text()


def test_a_member_that_was_written_in_by_hand_gets_its_true_number(path: Path) -> None:
    add_process(path, entry := Member(id=7, name="metadata-1", address="ipc://a", peer_address="ipc://b"))
    assert [(one.id, one.name) for one in load_cluster(path).members] == [(7, entry.name)] and TUNED in path.read_text()


def test_entries_that_are_written_otherwise_change_all_the_same(path: Path) -> None:
    inline = HEAD + 'servers = [{name = "storage-1", address = "ipc://s1"}]\n' + MEMBER + TUNED
    path.write_text(inline)
    add_process(path, server(2))
    assert names(path) == ["metadata-1", "storage-1", "storage-2"]
    path.write_text(inline)
    remove_process(path, server(1))
    assert names(path) == ["metadata-1"] and load_cluster(path).client.request_timeout == 120


def test_link_mode_and_owner_stay(path: Path) -> None:
    link, group = path.with_name("link.toml"), 4242 if os.geteuid() == 0 else os.getegid()
    link.symlink_to(path)
    os.chown(path, -1, group)
    path.chmod(0o640)
    add_process(link, server(3))
    assert link.is_symlink() and "storage-3" in names(path)
    assert (path.stat().st_mode & 0o777, path.stat().st_gid) == (0o640, group)


def test_changes_at_the_same_time_all_count(path: Path) -> None:
    def add(number: int) -> None:
        with alone_with(path):
            add_process(path, server(number))

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(add, range(3, 11)))
    assert len(names(path)) == 11
