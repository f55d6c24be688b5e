"""One row for each metadata member, from what all of them answered. Pure."""

from __future__ import annotations

from typing import Any

from fusefs.cli.output import count
from fusefs.cli.query import Answers
from metadata.api import ServerRecord, StatusReply
from metadata.placement import write_quorum
from node.host.cluster import ClusterConfig
from node.wire.limits import FOLLOWER_LAG_MAX

DOWN = "down"


def member_rows(config: ClusterConfig, answers: Answers) -> list[dict[str, Any]]:
    """The members of cluster.toml, then those that only the leader knows. ``lag``: entries that the leader has
    committed and the member has not applied, null where one of them is not heard."""
    leader = answers.leader
    commit = leader.status.commit if leader is not None else None
    places = {member.name: member.address for member in config.members}
    configured = {(member.id, member.name) for member in config.members}
    for member in leader.roster if leader is not None else ():
        if (member.member, member.name) not in configured:
            places[member.name] = member.address
    apart = _strangers(answers)
    return [_row(name, address, None if name in apart else answers.members.get(name), commit)
            for name, address in places.items()]


def _strangers(answers: Answers) -> list[str]:
    """Who runs as a member and is none for the leader: it was only written into cluster.toml, or is removed."""
    leader = answers.leader
    known = {entry.member for entry in leader.roster} if leader is not None else set()
    running = {name: reply.status.member for name, reply in answers.members.items() if isinstance(reply, StatusReply)}
    return [name for name, number in running.items() if known and number not in known]


def troubles(answers: Answers) -> list[str]:
    """A line for each member that answers, and is not what the others can count on all the same; and one where nothing
    can be written."""
    found = [f"{name} runs, but is no member and has no copy: members come by `fusefs member add`"
             for name in _strangers(answers)]
    for name, reply in sorted(answers.members.items()):
        if isinstance(reply, StatusReply) and reply.status.full:
            found.append(f"the disk of {name} is full")
        elif isinstance(reply, StatusReply) and reply.status.role == "candidate" and answers.leader is not None:
            found.append(f"{name} does not hear the leader")
    found += _behind(answers)
    found += [f"the host name {name} is not known here" for name in sorted(answers.unknown)]
    return found + too_few_servers(answers) + _unreached(answers) + uncompared(answers)


def refusals(answers: Answers) -> list[str]:
    """A line for each process that is shown as down because of a key, a cluster id or a release: it may be well."""
    return [f"{name} could not be asked: {error.detail}" for name, error in sorted(answers.refused.items())]


def _behind(answers: Answers) -> list[str]:
    """A line for each follower that lacks many entries, or has many to apply: if another member failed, mounts might
    wait until it has caught up. Each difference is between two numbers of one answer, so of one moment."""
    leader = answers.leader
    if leader is None:
        return []
    own = {name: reply.status for name, reply in answers.members.items() if isinstance(reply, StatusReply)}
    lags = {
        one.name: max(leader.status.commit - one.commit, own[one.name].commit - own[one.name].applied)
        for one in leader.members if one.role == "follower" and one.name in own
    }
    return [f"{name} is catching up with the leader" for name, lag in lags.items() if lag > FOLLOWER_LAG_MAX]


def _unreached(answers: Answers) -> list[str]:
    """A line for each chunk server that the leader hears and cannot ask: what it lacks or has lost is not known. One
    that is drained or lost may be stopped, and counts as heard for some seconds more."""
    leader = answers.leader
    records = [one for one in leader.servers if one.server in leader.unreached and not one.note] if leader else []
    return [f"the leader gets no answer from {record.name} at {record.address}" for record in records]


def uncompared(answers: Answers) -> list[str]:
    """A line for each chunk server of which the leader does not know yet what it has missed."""
    leader = answers.leader
    names = [record.name for record in leader.servers if record.server in leader.uncompared] if leader else []
    return [f"what {name} holds has not been compared with the others yet" for name in names]


def is_removed(config: ClusterConfig, record: ServerRecord) -> bool:
    """The leader keeps the record of a drained chunk server, which may be added again: only cluster.toml tells."""
    return record.note == "drained" and all(server.name != record.name for server in config.servers)


def too_few_servers(answers: Answers) -> list[str]:
    """A line where no writer can find a quorum. Programs hear of that only when they sync."""
    leader = answers.leader
    if leader is None or not leader.replicas:
        return []
    needed = write_quorum(leader.replicas)
    there = sum(record.state not in ("suspect", "out") for record in leader.servers)
    if there >= needed:
        return []
    return [f"no data can be stored: that takes {count(needed, 'chunk server')}, and the cluster has {there}; "
            "start one, or `fusefs server add` it, before mounts are ended"]


def _row(name: str, address: str, answer: object, commit: int | None) -> dict[str, Any]:
    if not isinstance(answer, StatusReply):
        return {"name": name, "address": address, "role": DOWN, "term": 0, "commit": 0, "applied": 0, "lag": None}
    state = answer.status
    return {
        "name": name,
        "address": address,
        "role": state.role,
        "term": state.term,
        "commit": state.commit,
        "applied": state.applied,
        "lag": None if commit is None else max(commit - state.applied, 0),
    }
