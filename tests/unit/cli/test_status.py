"""The document of ``status --json``: its shape and its verdict."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
from msgspec.structs import replace

from fusefs.cli.cmd_status import report_of
from fusefs.cli.output import Output
from fusefs.cli.query import ASK_TIMEOUT_S, Answers, ask_all, ask_one
from fusefs.cli.rows import member_rows, refusals, troubles
from metadata.api import MemberAddress, MemberStatus, ServerRecord, SessionStatus, StatusReply, VolumeStat
from node.host.cluster import ChunkServer, ClusterConfig, Member
from node.wire.errors import Code, FsError
from node.wire.limits import FOLLOWER_LAG_MAX
from storage.api import ServerStatus

CONFIG = ClusterConfig(
    cluster_id="0" * 32,
    transport="ipc",
    replicas=2,
    members=tuple(
        Member(id=i, name=f"metadata-{i}", address=f"ipc:///m{i}", peer_address=f"ipc:///p{i}") for i in (1, 2)
    ),
    servers=tuple(ChunkServer(name=f"storage-{i}", address=f"ipc:///s{i}", capacity_bytes=1000) for i in (1, 2)),
)
GONE = FsError(Code.UNREACHABLE, "gone")


def record(number: int, **changes: Any) -> ServerRecord:
    fields = dict(
        server=number, uuid=b"u" * 16, name=f"storage-{number}", address=f"ipc:///s{number}", host="h", rack="",
        weight=1.0, capacity_bytes=1000, state="serving", used_bytes=10, blocks=3, alive=True,
    )
    return ServerRecord(**(fields | changes))


def member(number: int, role: str, **changes: Any) -> StatusReply:
    status = MemberStatus(
        member=number, name=f"metadata-{number}", address=f"ipc:///m{number}", role=role, term=4, leader=1, commit=9,
        applied=8, last=9,
    )
    return StatusReply(**({"status": status} | changes))


def healthy() -> Answers:
    leader = member(
        1, "leader", servers=(record(1), record(2)), volume=VolumeStat(2000, 1980, 5, 70), stored_bytes=20, replicas=2,
        sessions=(SessionStatus(7, "host", "/mnt", 0),),
    )
    status = ServerStatus(server=1, uuid=b"", address="", used_bytes=11, capacity_bytes=1000, blocks=4)
    return Answers({"metadata-1": leader, "metadata-2": member(2, "follower")},
                   {"storage-1": status, "storage-2": status})


def test_the_shape_and_a_healthy_cluster() -> None:
    assert report_of(CONFIG, healthy()) == {
        "health": "healthy",
        "members": [
            {
                "name": "metadata-1", "address": "ipc:///m1", "role": "leader",
                "term": 4, "commit": 9, "applied": 8, "lag": 1,
            },
            {
                "name": "metadata-2", "address": "ipc:///m2", "role": "follower",
                "term": 4, "commit": 9, "applied": 8, "lag": 1,
            },
        ],
        "servers": [
            {"name": f"storage-{i}", "address": f"ipc:///s{i}", "state": "serving", "used_bytes": 11,
             "capacity_bytes": 1000, "blocks": 4}
            for i in (1, 2)
        ],
        "volume": {"files": 5, "bytes": 70, "stored_bytes": 22, "replicas": 2, "under_replicated_blocks": 0},
        "sessions": [{"id": 7, "host": "host", "mount": "/mnt", "leases": 0}],
    }


def test_a_silent_server_is_down_and_the_cluster_degraded() -> None:
    answers = healthy()
    answers.servers["storage-2"] = GONE
    report = report_of(CONFIG, answers)
    assert report["health"] == "degraded"
    assert report["volume"]["stored_bytes"] == 20, "what the leader remembers"
    assert report["servers"][1] == {"name": "storage-2", "address": "ipc:///s2", "state": "down", "used_bytes": 10,
                                    "capacity_bytes": 1000, "blocks": 3}


def test_a_silent_member_is_down_and_the_cluster_degraded() -> None:
    answers = healthy()
    answers.members["metadata-2"] = GONE
    report = report_of(CONFIG, answers)
    assert report["health"] == "degraded"
    assert report["members"][1]["role"] == "down"


def test_missing_copies_degrade() -> None:
    answers = healthy()
    answers.members["metadata-1"] = msgspec.structs.replace(answers.members["metadata-1"], under_replicated_blocks=2)
    assert report_of(CONFIG, answers)["health"] == "degraded"


@pytest.mark.parametrize("state", ["full", "damaged"])
def test_a_server_that_cannot_take_blocks_degrades(state: str) -> None:
    answers = healthy()
    answers.servers["storage-1"] = msgspec.structs.replace(answers.servers["storage-1"], state=state)
    report = report_of(CONFIG, answers)
    assert report["servers"][0]["state"] == state
    assert report["health"] == "degraded"


def test_a_server_that_runs_but_is_not_registered_is_joining() -> None:
    answers = healthy()
    answers.members["metadata-1"] = msgspec.structs.replace(answers.members["metadata-1"], servers=(record(2),))
    report = report_of(CONFIG, answers)
    assert report["servers"][0]["state"] == "joining"
    assert report["health"] == "degraded"


def test_a_server_that_runs_but_has_fallen_silent_is_not_joining() -> None:
    for state in ("suspect", "out"):
        answers = healthy()
        servers = record(1, state=state, alive=False), record(2)
        answers.members["metadata-1"] = msgspec.structs.replace(answers.members["metadata-1"], servers=servers)
        report = report_of(CONFIG, answers)
        assert (report["servers"][0]["state"], report["health"]) == (state, "degraded")


def test_without_a_leader_the_cluster_is_down_and_what_nobody_knows_is_null() -> None:
    answers = healthy()
    answers.members = {"metadata-1": GONE, "metadata-2": member(2, "candidate")}
    report = report_of(CONFIG, answers)
    assert report["health"] == "down"
    assert [m["role"] for m in report["members"]] == ["down", "candidate"]
    assert [s["state"] for s in report["servers"]] == ["serving", "serving"]
    assert report["volume"] == {"files": None, "bytes": None, "stored_bytes": None, "replicas": 2,
                                "under_replicated_blocks": None}


def test_of_two_leaders_the_one_of_the_higher_term_counts() -> None:
    answers = healthy()
    newer = member(2, "leader")
    answers.members["metadata-2"] = msgspec.structs.replace(newer, status=msgspec.structs.replace(newer.status, term=5))
    assert answers.leader is answers.members["metadata-2"]


def test_nobody_lets_us_in() -> None:
    denied = FsError(Code.UNAUTHORIZED, "wrong key")
    answers = Answers({"metadata-1": denied}, {"storage-1": GONE})
    assert answers.refusal is denied
    assert Answers({"metadata-1": GONE}, {"storage-1": GONE}).refusal is None
    answers = healthy()
    answers.servers["storage-1"] = denied
    assert answers.refusal is None, "somebody did"


def test_members_that_all_refuse_us_are_not_down() -> None:
    """As when a client's key was added or taken away, and only some processes were restarted since."""
    denied, answers = FsError(Code.UNAUTHORIZED, "wrong key"), healthy()
    answers.members = {"metadata-1": denied, "metadata-2": denied}
    assert answers.refusal_by_members is denied
    answers.members["metadata-2"] = GONE
    assert answers.refusal_by_members is None
    assert refusals(answers) == ["metadata-1 could not be asked: wrong key"]


def test_a_member_that_was_only_written_into_the_file_is_none() -> None:
    """Else who wanted three would believe that he has them."""
    answers, roster = healthy(), (MemberAddress(1, "metadata-1", "ipc:///m1"),)
    answers.members["metadata-1"] = msgspec.structs.replace(answers.leader, roster=roster)
    report = report_of(CONFIG, answers)
    assert (report["health"], report["members"][1]["role"]) == ("degraded", "down")
    assert troubles(answers)[0].startswith("metadata-2 runs, but is no member")


def test_a_member_that_answers_and_does_not_follow_is_not_well() -> None:
    for changes, said in ({"full": True}, "the disk of metadata-2 is full"), ({"role": "candidate"}, "does not hear"):
        answers = healthy()
        answers.members["metadata-2"] = StatusReply(msgspec.structs.replace(member(2, "follower").status, **changes))
        assert report_of(CONFIG, answers)["health"] == "degraded" and said in troubles(answers)[0]


@pytest.mark.parametrize(("lacks", "unapplied"), [(0, 0), (FOLLOWER_LAG_MAX + 1, 0), (0, FOLLOWER_LAG_MAX + 1)])
def test_a_follower_has_caught_up_when_it_has_applied_the_log(lacks: int, unapplied: int) -> None:
    answers, commit = healthy(), 5 * FOLLOWER_LAG_MAX
    follower = replace(member(2, "follower").status, commit=commit - lacks, applied=commit - lacks - unapplied)
    leader = replace(member(1, "leader").status, commit=commit, applied=commit)
    seen = replace(follower, applied=follower.commit)  # the leader knows only what was acknowledged
    answers.members["metadata-1"] = replace(answers.leader, status=leader, members=(leader, seen))
    answers.members["metadata-2"] = StatusReply(follower)
    assert troubles(answers) == (["metadata-2 is catching up with the leader"] if lacks or unapplied else [])


def test_too_few_servers_for_any_write_are_told_also_where_no_copy_is_missing() -> None:
    answers, servers = healthy(), (record(1), record(2, state="out", note="lost", alive=False))
    answers.members["metadata-1"] = msgspec.structs.replace(answers.leader, servers=servers)
    del answers.servers["storage-2"]
    assert report_of(msgspec.structs.replace(CONFIG, servers=CONFIG.servers[:1]), answers)["health"] == "degraded"
    assert troubles(answers)[0].startswith("no data can be stored: that takes 2 chunk servers, and the cluster has 1")


@pytest.mark.parametrize("there", [True, False])
async def test_a_far_process_is_not_down(autojump_clock: object, there: bool) -> None:
    """At 300 ms a round trip the handshake and the question take more than two seconds."""

    async def call(request: object, timeout_s: float) -> Any:
        await trio.sleep(0.3)
        return SimpleNamespace(body="well")

    async def wait_connected() -> None:
        await (trio.sleep(6 * 0.3) if there else trio.sleep_forever())

    connection: Any = SimpleNamespace(
        address="far", reached=there, run=trio.sleep_forever, wait_connected=wait_connected, call=call
    )
    began_s = trio.current_time()
    answer = await ask_one(connection, None, ASK_TIMEOUT_S)
    assert answer == "well" if there else trio.current_time() - began_s == pytest.approx(ASK_TIMEOUT_S)


def test_an_address_of_ipv6_is_printed_as_it_is(capsys: pytest.CaptureFixture[str]) -> None:
    Output().table(["ADDRESS"], [["tcp://[fd00:ab:cd::1]:7000"]])
    assert "tcp://[fd00:ab:cd::1]:7000" in capsys.readouterr().out


def test_a_table_gives_a_terminal_no_orders(capsys: pytest.CaptureFixture[str]) -> None:
    Output().table(["ADDRESS"], [["\x1b[2J"]])
    assert r"\x1b[2J" in capsys.readouterr().out


async def test_a_slow_name_server_is_waited_for_and_an_unknown_name_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(_name: str) -> tuple[str, ...]:
        time.sleep(0.3)
        return ()

    monkeypatch.setattr("node.rpc.names.look_up", look_up)
    config = replace(CONFIG, members=(replace(CONFIG.members[0], address="tcp://alpha:7"),), servers=())
    assert troubles(await ask_all(config, None, 0.01)) == ["the host name alpha is not known here"]


async def test_a_leader_is_found_that_has_the_name_of_a_former_member(monkeypatch: pytest.MonkeyPatch) -> None:
    roster = MemberAddress(1, "metadata-1", "ipc:///m1"), MemberAddress(3, "metadata-2", "ipc:///m3")
    said = {"ipc:///m1": member(1, "follower", roster=roster), "ipc:///m3": member(3, "leader", roster=roster)}

    async def answer(connection: Any, request: Any, timeout_s: float) -> Any:
        await trio.sleep(0 if connection.address in said else 0.02)
        return said.get(connection.address, GONE)

    monkeypatch.setattr("fusefs.cli.query.ask_one", answer)
    rows = member_rows(CONFIG, await ask_all(CONFIG, None))
    assert [(row["role"], row["address"]) for row in rows] == [("follower", "ipc:///m1"), ("leader", "ipc:///m3")]


@pytest.mark.parametrize(("changes", "health"), [
    ({"uncompared": (2,)}, "degraded"),
    ({"unreached": (2,)}, "degraded"),
    ({"unreached": (3,), "servers": (record(1), record(2), record(3, state="out", note="drained"))}, "healthy"),
    ({"unreached": (3,), "servers": (record(1), record(2), record(3, state="out", note="lost"))}, "healthy"),
    ({"members": (member(2, "follower").status,)}, "healthy"),
    ({"members": (member(2, "follower").status,), "status": replace(member(1, "leader").status, commit=5000)},
     "degraded"),
])
def test_who_has_not_caught_up_is_not_counted_on(changes: dict[str, Any], health: str) -> None:
    answers = healthy()
    answers.members["metadata-1"] = replace(answers.leader, **changes)
    assert report_of(CONFIG, answers)["health"] == health


def test_a_server_that_was_started_again_is_not_the_one_that_the_leader_has_heard() -> None:
    answers = healthy()
    answers.servers["storage-2"] = ServerStatus(0, b"", "", 11, 1000, 4)
    assert report_of(CONFIG, answers)["health"] == "degraded"
