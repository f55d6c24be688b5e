"""Where a process that is added to a cluster may listen."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from fusefs.cli.create import Flags, create_cluster
from fusefs.cli.layout import layout_of
from fusefs.cli.main import main
from fusefs.cli.starting import check_ports
from node.host.cluster import load_cluster
from node.host.exitcodes import Exit
from node.wire.limits import SESSION_TEXT_BYTES_MAX
from tests.harness import free_port


@pytest.fixture
def cluster(tmp_path: Path) -> Path:
    addresses = {"metadata-1": "localhost:7000", "metadata-1-peer": "localhost:8001", "storage-1": "localhost:7100"}
    create_cluster(layout_of(tmp_path / "d"), Flags(addresses=addresses))
    return tmp_path / "d"


@pytest.mark.parametrize(
    ("kind", "ports", "code", "line"),
    [
        ("member", (7002, 7002), Exit.USAGE, "another port for its peers"),
        ("member", (7002, 0), Exit.USAGE, "--peer-address: 'localhost:0' is not HOST:PORT"),
        ("member", (7100,), Exit.FAILED, "--address localhost:7100: storage-1 listens there"),
        ("member", (8001,), Exit.FAILED, "--address localhost:8001: metadata-1 listens there"),
        ("member", (7002, 7000), Exit.FAILED, "--peer-address localhost:7000: metadata-1 listens there"),
        ("server", (8001,), Exit.FAILED, "--address localhost:8001: metadata-1 listens there"),
    ],
)
def test_where_it_could_not_start_nothing_is_made(
    kind: str, ports: tuple[int, ...], code: Exit, line: str, cluster: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    name = "metadata-2" if kind == "member" else "storage-2"
    flags = [f"{flag}=localhost:{port}" for flag, port in zip(("--address", "--peer-address"), ports)]
    assert main([kind, "add", str(cluster), name, *flags]) == code
    assert line in capsys.readouterr().err
    assert name not in (cluster / "cluster.toml").read_text() and not list(cluster.glob(f"keys/{name}*"))


@pytest.mark.parametrize("flag", ["--host", "--rack", "--address"])
def test_nor_where_the_service_would_refuse_it_as_too_long(
    flag: str, cluster: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    flags = {"--address": "localhost:7101", flag: "x" * SESSION_TEXT_BYTES_MAX + ":1"}
    assert main(["server", "add", str(cluster), "storage-2", *map("=".join, flags.items())]) == Exit.USAGE
    (line,) = capsys.readouterr().err.splitlines()
    assert flag in line and "characters at most" in line and len(line) < 120
    assert "storage-2" not in (cluster / "cluster.toml").read_text() and not list(cluster.glob("keys/storage-2*"))


def test_the_port_for_peers_that_is_chosen_is_no_other_members(cluster: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fusefs.cli.cmd_member._ask", lambda *_: 2)
    assert main(["member", "add", str(cluster), "metadata-2", "--address", "localhost:7001"]) == Exit.OK
    assert load_cluster(cluster / "cluster.toml").member(2).peer_address == "tcp://localhost:8002"


@pytest.mark.parametrize("weight", ["nan", "inf", "1e300"])
def test_a_weight_that_gives_no_finite_share_is_not_written(weight: str, cluster: Path) -> None:
    flags = ["--address=localhost:7101", f"--weight={weight}"]
    assert main(["server", "add", str(cluster), "storage-2", *flags]) == Exit.USAGE
    assert "storage-2" not in (cluster / "cluster.toml").read_text()


def test_the_port_is_tried_where_the_server_will_listen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = {"metadata-1": "alpha.invalid:7000", "storage-1": f"alpha.invalid:{free_port()}"}
    create_cluster(layout_of(tmp_path / "d"), Flags(addresses=addresses))
    found = [(0, 0, 0, "", (number, 0)) for number in ("2001:db8::1", "127.0.0.2")]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    check_ports(load_cluster(tmp_path / "d" / "cluster.toml"), ["storage-1"])
