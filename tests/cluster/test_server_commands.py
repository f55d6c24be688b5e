"""``fusefs server``, ``rebalance`` and ``scrub``: what they say, and what they refuse. tests/fault has them at work."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from node.host.cluster import load_cluster, save_cluster
from tests.harness import FUSEFS, Cluster, rot, refused, run, wait_for


def test_what_cannot_be_is_refused_in_one_line(running: Cluster) -> None:
    assert "other chunk servers: 0" in refused("server", "drain", running.config, "storage-1", code=1)
    assert "drain it first" in refused("server", "remove", running.config, "storage-1", code=1)
    assert "runs here" in refused("server", "remove", "--lost", running.config, "storage-1", code=1)
    assert "no chunk server storage-7" in refused("server", "drain", running.config, "storage-7", code=6)
    assert "the name of a chunk server" in refused("server", "add", running.config, "disk-7", code=2)
    assert "--address" in refused("server", "add", "--address", "h:1", running.config, "storage-7", code=2)


def test_servers_are_listed(running: Cluster) -> None:
    (row,) = json.loads(run(FUSEFS, "server", "list", running.config, "--json").stdout)["servers"]
    assert (row["name"], row["state"], row["alive"], row["groups"], row["target_groups"]) == (
        "storage-1", "serving", True, 64, 64.0,
    )  # fmt: skip
    assert row["full"] is False
    assert "storage-1" in run(FUSEFS, "server", "list", running.config).stdout
    balanced = json.loads(run(FUSEFS, "rebalance", running.config, "--json").stdout)
    assert [found["groups"] for found in balanced["servers"]] == [64] and balanced["strategy"] == "weighted"
    for strategy in ("round-robin", "random", "weighted"):
        done = run(FUSEFS, "rebalance", running.config, "--strategy", strategy, "--json")
        assert json.loads(done.stdout)["strategy"] == strategy
    refused("rebalance", running.config, "--strategy", "odd", code=2)
    assert json.loads(run(FUSEFS, "scrub", running.config, "--json").stdout)["damaged_blocks"] == 0


def test_a_server_that_is_added_is_written_down_beside_the_others(cluster: Cluster) -> None:
    cluster.up("--no-start")
    before = load_cluster(cluster.config)
    text = cluster.config.read_text()
    refused("server", "add", cluster.config, "storage-x/y", code=2)
    assert cluster.config.read_text() == text
    run(FUSEFS, "server", "add", cluster.config, "storage-2", "--weight", "2", "--rack", "r2")
    after = load_cluster(cluster.config)
    assert after.servers[:-1] == before.servers and after.members == before.members
    added = after.server("storage-2")
    assert (added.weight, added.rack, added.capacity_bytes) == (2.0, "r2", before.servers[-1].capacity_bytes)
    assert str(cluster.directory) not in cluster.config.read_text()
    assert "configured otherwise" in refused("server", "add", cluster.config, "storage-2", "--weight", "3", code=2)


def test_weight_and_domains_that_are_changed_count_when_the_server_starts_again(cluster: Cluster) -> None:
    cluster.up()
    config = load_cluster(cluster.config)
    changed = replace(config, servers=(replace(config.servers[0], weight=2.5, host="h", rack="r"),))
    save_cluster(cluster.config, changed)
    cluster.kill(cluster.server_pids()["storage-1"])
    cluster.start("storage-1")

    def counts() -> bool:
        (row,) = json.loads(run(FUSEFS, "server", "list", cluster.config, "--json").stdout)["servers"]
        return (row["weight"], row["host"], row["rack"]) == (2.5, "h", "r")

    wait_for(counts, 30, "the leader to hear of it")


def state(cluster: Cluster, name: str) -> tuple[str, bool]:
    """What a chunk server is, and whether it has groups."""
    found = json.loads(run(FUSEFS, "server", "list", cluster.config, "--json").stdout)["servers"]
    return next(((row["state"], row["groups"] > 0) for row in found if row["name"] == name), ("", False))


def give_up(cluster: Cluster, name: str) -> None:
    """Kill a chunk server, if it runs, and declare it lost."""
    cluster.kill(*[pid for known, pid in cluster.server_pids().items() if known == name])
    lost = FUSEFS, "server", "remove", "--lost", cluster.config, name
    wait_for(lambda: not run(*lost, check=False).returncode, 60, "its silence to be noticed")


def test_who_adds_a_removed_server_while_all_is_down_is_told_to_come_again(cluster: Cluster) -> None:
    cluster.flags = ["--servers", "2"]
    cluster.up()
    for verb in ("drain", "remove"):
        run(FUSEFS, "server", verb, cluster.config, "storage-2")
    cluster.down()
    assert "give this again" in cluster.command("server", "add", cluster.config, "storage-2").stderr
    cluster.up()
    run(FUSEFS, "server", "add", cluster.config, "storage-2")
    wait_for(lambda: state(cluster, "storage-2") == ("serving", True), 60, "it to take data")


def test_a_server_that_was_removed_comes_back_with_its_directory(cluster: Cluster) -> None:
    cluster.flags = ["--servers", "2"]
    cluster.up()
    run(FUSEFS, "server", "drain", cluster.config, "storage-2")
    run(FUSEFS, "server", "remove", cluster.config, "storage-2")
    run(FUSEFS, "server", "add", cluster.config, "storage-2")
    cluster.start("storage-2")
    wait_for(lambda: state(cluster, "storage-2") == ("serving", True), 60, "it to take data")

    give_up(cluster, "storage-2")
    run(FUSEFS, "server", "add", cluster.config, "storage-2")
    shutil.rmtree(cluster.directory / "storage-2")
    cluster.start("storage-2")
    wait_for(lambda: state(cluster, "storage-2") == ("serving", True), 60, "an empty one to take data")


@pytest.mark.root
def test_the_only_copies_come_back_with_a_store_that_was_given_up(cluster: Cluster, tmp_path: Path) -> None:
    cluster.flags = ["--servers", "2"]
    run(FUSEFS, "up", cluster.directory, *cluster.flags, "--no-start")
    cluster.configure({"metadata": {"silent": "2s", "compare": "0.5s"}, "storage": {"heartbeat_interval": "0.3s"}})
    cluster.up()
    mount = cluster.mount(tmp_path / "mount")
    files = {mount / str(number): os.urandom(100_000) for number in range(20)}
    for file, content in files.items():
        file.write_bytes(content)
    cluster.umount(mount)

    cluster.kill(cluster.server_pids()["storage-2"])
    scrubbed = cluster.command("scrub", cluster.config, "--json")
    assert scrubbed.returncode == 3 and json.loads(scrubbed.stdout)["not_read"] == ["storage-2"]
    assert "storage-2 does not answer" in refused("fsck", cluster.config, code=4)
    give_up(cluster, "storage-2")
    wait_for(lambda: state(cluster, "storage-2") == ("", False), 60, "its groups to go to the other one")
    audit = cluster.command("fsck", cluster.config, "--json")
    assert audit.returncode == 3 and json.loads(audit.stdout)["files"]
    run(FUSEFS, "server", "add", cluster.config, "storage-2")
    cluster.start("storage-2")
    cluster.audit(60)
    cluster.mount(mount)
    assert all(file.read_bytes() == content for file, content in files.items())


QUICK = {"metadata": {"silent": "2s", "compare": "0.5s"}, "storage": {"heartbeat_interval": "0.3s"}}


@pytest.mark.root
def test_one_that_is_away_with_the_only_good_copies_is_not_called_empty(cluster: Cluster, tmp_path: Path) -> None:
    cluster.flags = ["--servers", "3", "--replicas", "2"]
    cluster.up("--no-start")
    cluster.configure(QUICK)
    cluster.up()
    mount = cluster.mount(tmp_path / "mount")
    contents = [os.urandom(100_000) for _ in range(30)]
    for number, content in enumerate(contents):
        (mount / str(number)).write_bytes(content)
    cluster.umount(mount)
    assert cluster.command("rebalance", cluster.config).returncode == 0

    cluster.kill(cluster.server_pids()["storage-1"])
    (segment,) = cluster.directory.glob("storage-2/segments/*.seg")
    for part in filter(segment.read_bytes().__contains__, [content[5000:5032] for content in contents]):
        rot(segment, part)
    assert cluster.command("scrub", cluster.config).returncode == 3
    assert "only good copies" in refused("server", "drain", cluster.config, "storage-1", code=3)
    assert "storage-1 is out and was not asked" in cluster.command("fsck", cluster.config).stderr
    assert "keep its disk" in run(FUSEFS, "server", "remove", cluster.config, "storage-1").stderr
    run(FUSEFS, "server", "add", cluster.config, "storage-1")
    cluster.start("storage-1")
    cluster.audit(60)


def test_a_leader_that_has_not_asked_the_others_yet_does_not_vouch_for_their_copies(cluster: Cluster) -> None:
    cluster.flags = ["--servers", "2", "--replicas", "1"]
    cluster.up()
    wait_for(lambda: cluster.status()["health"] == "healthy", 60, "all to be compared")
    assert "keep its disk" not in run(FUSEFS, "server", "drain", cluster.config, "storage-1").stderr
    cluster.kill(*cluster.server_pids().values())
    cluster.start("metadata-1")
    assert "keep its disk" in run(FUSEFS, "server", "remove", cluster.config, "storage-1").stderr


def test_a_name_means_the_store_that_answers_by_it_at_whatever_address(cluster: Cluster, tmp_path: Path) -> None:
    cluster.flags = ["--servers", "2"]
    cluster.up("--no-start")
    cluster.configure(QUICK)
    cluster.up()
    first, store = cluster.config.read_text(), cluster.directory / "storage-2"

    def only_one() -> bool:
        rows = json.loads(run(FUSEFS, "server", "list", cluster.config, "--json").stdout)["servers"]
        return [(row["state"], row["alive"]) for row in rows if row["name"] == "storage-2"] == [("serving", True)]

    cluster.kill(cluster.server_pids()["storage-2"])
    store.rename(tmp_path / "first")
    cluster.config.write_text(first.replace("storage-2.sock", "elsewhere.sock"))
    cluster.start("storage-2")
    wait_for(only_one, 30, "the new one to take the place of the first")
    run(FUSEFS, "server", "drain", cluster.config, "storage-2")

    cluster.kill(cluster.server_pids()["storage-2"])
    shutil.rmtree(store)
    (tmp_path / "first").rename(store)
    cluster.config.write_text(first)
    cluster.start("storage-2")
    wait_for(only_one, 30, "the first to have its place again")
    assert "drain it first" in refused("server", "remove", cluster.config, "storage-2", code=1)
