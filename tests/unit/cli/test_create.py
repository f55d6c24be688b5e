"""From flags to a new cluster, and flags that do not fit an old one."""

from __future__ import annotations

import os
import stat
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from fusefs.cli.create import Flags, check_flags, check_same, create_cluster, peer_of
from fusefs.cli.layout import can_do_without, config_path_of, layout_of, names_of
from fusefs.mount import table
from node.host.cluster import load_cluster, machine_of, split_address
from node.host.exitcodes import Exit, UsageError, exit_code
from node.host.keys import load_keys
from node.host.lock import LivenessLock
from node.host.paths import private_directory
from node.wire.errors import FsError

GIB = 1 << 30


def mode(path: Path) -> int:
    return stat.S_IMODE(os.stat(path).st_mode)


def test_two_dots_after_a_link_lead_where_they_do_for_other_programs(tmp_path: Path) -> None:
    far = tmp_path.resolve() / "far"
    (far / "below").mkdir(parents=True)
    (tmp_path / "link").symlink_to("far/below")
    (tmp_path / "second").symlink_to("link/../m")
    assert layout_of(tmp_path / "link/../d").directory == far / "d"
    assert layout_of(tmp_path / "link/d").directory == tmp_path / "link/d", "other links stay"
    assert table.absolute(tmp_path / "link/../m") == table.absolute(tmp_path / "second") == str(far / "m")


def test_two_dots_ask_nothing_of_a_mount_that_may_hang(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    top = tmp_path.resolve()
    (top / "m" / "below").mkdir(parents=True)
    monkeypatch.chdir(top / "m" / "below")
    links: list[str] = []
    readlink = os.readlink
    with monkeypatch.context() as hanging:
        hanging.delattr(os, "lstat")
        hanging.setattr(os, "readlink", lambda path: links.append(path) or readlink(path))
        found = [layout_of(path).directory for path in ("../../d", top / "m/../d")]
    assert found == [top / "d"] * 2
    assert links == [str(top / "m")], "which the kernel answers by itself at a mount point"


def test_the_default_cluster(tmp_path: Path) -> None:
    layout = layout_of(tmp_path / "new" / "d")
    create_cluster(layout, Flags())
    config = load_cluster(layout.config_path)
    assert names_of(config) == ["metadata-1", "storage-1"]
    assert (config.replicas, config.transport, config.clients) == (1, "ipc", ())
    assert config.members[0].address == f"ipc://{layout.run}/metadata-1.sock"
    free = os.statvfs(tmp_path)
    assert 0.9 < config.servers[0].capacity_bytes / (free.f_bavail * free.f_frsize) < 1
    assert (mode(layout.directory), mode(layout.run), mode(layout.directory / "keys")) == (0o700, 0o700, 0o700)


def test_sockets_move_when_their_path_would_be_too_long(tmp_path: Path) -> None:
    layout = layout_of(tmp_path / ("x" * 120))
    create_cluster(layout, Flags())
    address = load_cluster(layout.config_path).members[0].address.removeprefix("ipc://")
    assert len(address) < 108
    assert mode(Path(address).parent) == 0o700
    Path(address).parent.rmdir()


def test_tcp_makes_keys_for_everyone(tmp_path: Path) -> None:
    layout = layout_of(tmp_path / "d")
    create_cluster(layout, Flags(members=3, servers=3, replicas=3, transport="tcp", capacity_bytes=GIB))
    config = load_cluster(layout.config_path)
    addresses = [member.address for member in config.members] + [member.peer_address for member in config.members]
    addresses += [server.address for server in config.servers]
    assert len(set(addresses)) == 9
    assert all(address.startswith("tcp://127.0.0.1:") for address in addresses)
    assert {server.capacity_bytes for server in config.servers} == {GIB}
    for name in [*names_of(config), "client"]:
        path = layout.directory / "keys" / f"{name}.key"
        assert mode(path) == 0o600
        public = load_keys(path).public.decode()
        assert public in layout.config_path.read_text()
        assert load_keys(path).secret.decode() not in layout.config_path.read_text()


def test_an_interrupted_creation_is_completed_with_its_keys(tmp_path: Path) -> None:
    layout = layout_of(tmp_path / "d")
    create_cluster(layout, Flags(transport="tcp"))
    before = load_cluster(layout.config_path)
    layout.config_path.unlink()
    create_cluster(layout, Flags(transport="tcp"))
    assert load_cluster(layout.config_path).clients == before.clients


@pytest.mark.parametrize("left", ["metadata-2/IDENTITY", "storage-1/segments/00000001.seg"])
def test_no_cluster_is_made_over_the_data_of_one(left: str, tmp_path: Path) -> None:
    (tmp_path / left).parent.mkdir(parents=True)
    (tmp_path / left).write_bytes(b"data")
    layout = layout_of(tmp_path)
    with pytest.raises(FsError, match="cluster.toml is missing, but not the data in .*-[12]: bring it back") as caught:
        create_cluster(layout, Flags())
    assert exit_code(caught.value) == Exit.INTEGRITY and not layout.config_path.exists()


def test_only_one_of_two_calls_makes_a_cluster(tmp_path: Path) -> None:
    layout = layout_of(tmp_path / "d")
    private_directory(layout.run)
    with LivenessLock(layout.up_lock), pytest.raises(FsError, match="in use"):
        create_cluster(layout, Flags(transport="tcp"))
    assert not (layout.directory / "keys").exists()
    create_cluster(layout, Flags())
    made = layout.config_path.read_bytes()
    create_cluster(layout, Flags())  # it had seen none before
    assert layout.config_path.read_bytes() == made


def test_given_addresses(tmp_path: Path) -> None:
    layout = layout_of(tmp_path / "d")
    flags = Flags(
        members=2,
        addresses={
            "metadata-1": "10.0.0.1:7000", "metadata-2": "10.0.0.2:7000", "metadata-2-peer": "10.0.0.2:9",
            "storage-1": "[::1]:7002",
        },
    )
    create_cluster(layout, flags)
    config = load_cluster(layout.config_path)
    assert config.transport == "tcp"
    assert [member.address for member in config.members] == ["tcp://10.0.0.1:7000", "tcp://10.0.0.2:7000"]
    assert [member.peer_address for member in config.members] == ["tcp://10.0.0.1:8000", "tcp://10.0.0.2:9"]
    assert config.servers[0].address == "tcp://[::1]:7002"
    check_same(flags, config)


@pytest.mark.parametrize(
    ("flags", "word"),
    [
        (Flags(servers=1, replicas=2), "--replicas 2"),
        (Flags(transport="ipc", addresses={"metadata-1": "h:1"}), "--address"),
        (Flags(addresses={"storage-9": "h:1"}), "storage-9"),
        (Flags(addresses={"metadata-1": "h:1", "storage-1": "h:1"}), "metadata-1=h:1: another"),
    ],
)
def test_a_cluster_that_cannot_be_is_not_begun(flags: Flags, word: str, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=word):
        create_cluster(layout_of(tmp_path / "d"), flags)
    assert not (tmp_path / "d").exists()


@pytest.mark.parametrize(
    "flags", [Flags(members=0), Flags(servers=100), Flags(replicas=0), Flags(replicas=17), Flags(capacity_bytes=0)]
)
def test_senseless_numbers(flags: Flags) -> None:
    with pytest.raises(UsageError):
        check_flags(flags)


def test_flags_that_differ_are_named_with_both_values(tmp_path: Path) -> None:
    layout = layout_of(tmp_path / "d")
    same = Flags(members=1, servers=2, replicas=2, transport="ipc", capacity_bytes=GIB)
    create_cluster(layout, same)
    config = load_cluster(layout.config_path)
    check_same(same, config)
    check_same(Flags(), config)
    for different, words in (
        (replace(same, members=3), ("--members 3", "1")),
        (replace(same, servers=1), ("--servers 1", "2")),
        (replace(same, replicas=1), ("--replicas 1", "2")),
        (replace(same, transport="tcp"), ("--transport tcp", "ipc")),
        (replace(same, capacity_bytes=2 * GIB), ("--capacity 2GiB", "1GiB")),
        (replace(same, addresses={"storage-1": "h:1"}), ("--address storage-1=h:1", "storage-1.sock")),
    ):
        with pytest.raises(UsageError) as caught:
            check_same(different, config)
        assert all(word in str(caught.value) for word in words)


def test_addresses() -> None:
    assert split_address("host:7000") == ("host", 7000)
    assert split_address("[::1]:1") == ("[::1]", 1)
    assert peer_of("h:65000") == "h:64000"
    assert peer_of("h:7000", ["h:8000", "h:8001", "other:8002"]) == "h:8002"
    for wrong in ("host", "*:7000", ":1", "h:0", "h:65536", "h:x", "", "fd00::1", "fd00::1:7000", "[::1]"):
        with pytest.raises(ValueError):
            split_address(wrong)


def test_servers_on_one_machine_have_one_host_unless_all_are_there() -> None:
    assert machine_of("tcp://alpha:7100") == machine_of("tcp://alpha:7101") == "alpha"
    assert machine_of("tcp://[fd00::1]:7100") == "[fd00::1]"
    for local in ("tcp://127.0.0.1:7100", "tcp://localhost:7100", "tcp://[::1]:7100", "ipc:///run/a:b.sock"):
        assert machine_of(local) == ""


def test_a_cluster_is_named_by_its_file_or_its_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "d").mkdir()
    assert config_path_of("d") == tmp_path / "d" / "cluster.toml"
    assert config_path_of("d/cluster.toml") == tmp_path / "d" / "cluster.toml"


@pytest.mark.parametrize(("path", "word"), [("", "empty"), (os.fsdecode(b"/srv/caf\xe9"), "not UTF-8")])
def test_paths_that_no_cluster_can_have(path: str, word: str) -> None:
    with pytest.raises(UsageError, match=word):
        layout_of(path)


@pytest.mark.parametrize(
    ("members", "servers", "replicas", "refused", "enough"),
    [
        (3, 3, 3, ["metadata-1"], True),
        (3, 3, 3, ["metadata-1", "storage-3"], True),
        (3, 3, 3, ["metadata-1", "metadata-3"], False),
        (3, 3, 3, ["storage-1", "storage-3"], False),
        (1, 1, 1, ["metadata-1"], False),
        (1, 1, 1, ["storage-1"], False),
        (3, 1, 1, ["metadata-2"], True),
        (1, 3, 1, ["storage-2"], False),
        (1, 2, 2, ["storage-2"], False),
        (1, 3, 2, ["storage-2"], True),
    ],
)
def test_whom_a_cluster_can_do_without(
    members: int, servers: int, replicas: int, refused: list[str], enough: bool, tmp_path: Path
) -> None:
    layout = layout_of(tmp_path / "d")
    create_cluster(layout, Flags(members=members, servers=servers, replicas=replicas))
    assert can_do_without(load_cluster(layout.config_path), refused) == enough


def test_a_disk_that_claims_to_be_endless_gives_a_capacity_that_could_be_asked_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_bavail=1 << 58, f_frsize=4096))
    layout = layout_of(tmp_path / "data")
    create_cluster(layout, Flags())
    assert 1 << 62 < load_cluster(layout.config_path).servers[0].capacity_bytes < 1 << 63
