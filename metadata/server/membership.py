"""What operators ask of the group: who belongs to it, who votes, who leads.

The rules that keep the group safe are the core's; here are those that keep an operator from hurting it: a number is
given once, a learner votes only when it is close behind, and nobody is removed whose going would leave the group
without a living majority.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Optional

import msgspec

from metadata.api import ANSWERS_TOO, ChangeMembers, ChangeMembersReply
from metadata.raft.messages import ConfChange, ConfChangeItem, ConfChangeKind
from metadata.raft.progress import State
from metadata.server.node import Node
from metadata.server.peers import Peers
from metadata.server.roster import MemberRecord, encode_record, members_of, record_of
from metadata.server.succession import Succession
from metadata.state.machine import Outcome
from node.host.cluster import Member
from node.host.logging import get_logger
from node.rpc.security import KEY_TEXT_BYTES
from node.rpc.server import Call
from node.wire.errors import Code, FsError
from node.wire.limits import PROMOTE_LAG_MAX, SESSION_TEXT_BYTES_MAX, TRANSFER_WAIT_S, VOTERS_BEHIND_S

log = get_logger(__name__)


def lacks_state(name: str) -> FsError:
    """Why a member does not go on alone."""
    advice = "recover another member, which still has its data"
    return FsError(Code.STATE_DAMAGED, f"{name} does not have the whole state itself: {advice}")


class Membership:
    """Handles ChangeMembers. ``members`` are all by number; ``configured`` the highest number in cluster.toml.
    ``alone`` has this member begin anew as the only one. ``tcp``: that is the cluster's transport."""

    def __init__(
        self, node: Node, peers: Peers, members: Callable[[], Mapping[int, Member]], configured: int,
        alone: Callable[[], None], *, tcp: bool,
    ) -> None:
        self._node = node
        self._peers = peers
        self._members = members
        self._configured = configured
        self._alone = alone
        self._tcp = tcp
        self._moving: list[tuple[Call, int, float]] = []  # transfers that wait: to whom, until when
        self._asked: tuple[list[int], int, float] = [], 0, 0.0  # voters to be, the commit index then, and since when
        self.succession = Succession(node, self._lives)
        self._actions: dict[str, Callable[[Call, ChangeMembers], None]] = {
            "add": self._add,
            "promote": self._promote,
            "remove": self._remove,
            "transfer": self._transfer,
        }

    def change(self, call: Call) -> None:
        """Take a request; it is answered when the change has taken effect."""
        node, request = self._node, call.request
        if request.action == "recover":
            self._recover(call, request)
            return
        if not node.settled:
            raise node.not_leader()
        action = self._actions.get(request.action)
        if action is None or max(map(len, msgspec.structs.astuple(request))) > SESSION_TEXT_BYTES_MAX:
            raise FsError(Code.INVALID, f"cannot {request.action[:64]!r} a member")
        action(call, request)

    def _find(self, name: str) -> Member:
        for number, member in self._members().items():
            if member.name == name and number in members_of(self._node.stable.conf):
                return member
        raise FsError(Code.NOT_FOUND, f"the cluster has no metadata member {name!r}")

    # --- add, promote, remove ---------------------------------------------------------------------------------

    def _add(self, call: Call, request: ChangeMembers) -> None:
        if not request.name or not request.address or not request.peer_address:
            raise FsError(Code.INVALID, "a new member needs a name and addresses")
        # Whoever has the entry connects to it, at each start too, and would end where that cannot even be tried
        if self._tcp and len(request.public_key.encode()) != KEY_TEXT_BYTES:
            raise FsError(Code.INVALID, "a new member needs its public key: without it nobody could connect to it")
        if not self._tcp and (request.address.startswith("tcp://") or request.peer_address.startswith("tcp://")):
            raise FsError(Code.INVALID, "this cluster has no keys, so no member can be reached by tcp")
        wanted = (request.name, request.address, request.peer_address, request.public_key)
        for member in self._members().values():
            if (member.name, member.address, member.peer_address, member.public_key) == wanted:
                if member.id in self._node.stable.conf.voters:
                    raise FsError(Code.EXISTS, f"{member.name} is a voter already; to begin it anew, remove it first")
                call.reply(ChangeMembersReply(member.id))
                return
            if member.name == request.name:
                raise FsError(Code.EXISTS, f"there is a member {request.name} already, at {member.address}")
            if request.address == member.address or request.peer_address == member.peer_address:
                raise FsError(Code.EXISTS, f"{member.name} answers at that address already")
        stable = self._node.stable
        number = 1 + max(stable.directory.highest, self._configured, *members_of(stable.conf))
        self._propose(call, ConfChangeKind.ADD_LEARNER, MemberRecord(number, *wanted))

    def _promote(self, call: Call, request: ChangeMembers) -> None:
        member = self._find(request.name)
        conf = self._node.stable.conf
        if member.id in conf.voters:
            call.reply(ChangeMembersReply(member.id))
            return
        if member.id in conf.learners_next:
            raise FsError(Code.RETRY, f"{member.name} is about to become a learner")
        progress = self._node.core.progress.get(member.id)
        incarnation = self._peers.pins.get(member.id)
        if progress is None or progress.state == State.SNAPSHOT or not progress.match or not incarnation:
            raise FsError(Code.BUSY, f"{member.name} has not received the state yet: let it catch up first")
        lag = self._node.core.log.last - progress.match
        if lag > PROMOTE_LAG_MAX:
            raise FsError(Code.BUSY, f"{member.name} lags {lag} entries behind: let it catch up first")
        if not self._lives(member.id):
            raise FsError(Code.BUSY, f"{member.name} does not answer: a voter must live")
        self._check_followed([*conf.voters, member.id])
        self._propose(call, ConfChangeKind.ADD_VOTER, record_of(member, incarnation))

    def _remove(self, call: Call, request: ChangeMembers) -> None:
        member = self._find(request.name)
        conf = self._node.stable.conf
        if member.id in conf.voters:
            rest = [voter for voter in conf.voters if voter != member.id]
            living = sum(map(self._lives, rest))
            if not rest:
                raise FsError(Code.NO_QUORUM, f"{member.name} is the only voter")
            if 2 * living <= len(rest):
                raise FsError(
                    Code.NO_QUORUM,
                    f"without {member.name} only {living} of {len(rest)} voters would live: no quorum; "
                    "bring others back first",
                )
            self._check_followed(rest)
        if member.id == self._node.member:
            self._hand_over()
            raise FsError(Code.RETRY, f"{member.name} leads, and hands over first")
        self._propose(call, ConfChangeKind.REMOVE, member.id)

    def _check_followed(self, voters: list[int]) -> None:
        """RETRY until most of the voters to be have what was committed when this was first asked for. One whose disk is
        full is connected, and would leave the group without a quorum and entries with one copy."""
        node, now_s = self._node, self._node.running_s
        asked, index, since_s = self._asked
        if asked != voters or now_s > since_s + VOTERS_BEHIND_S:
            index = node.core.status().commit
            self._asked = voters, index, now_s
        behind = [voter for voter in voters if voter != node.member and node.core.progress[voter].match < index]
        if 2 * len(behind) >= len(voters):
            name = self._members()[behind[0]].name
            raise FsError(Code.RETRY, f"{name} does not keep up, and would be needed for a quorum: see its log")

    def _recover(self, call: Call, request: ChangeMembers) -> None:
        node = self._node
        others = [other for other in self._members().values() if other.id != node.member]
        if living := [peer.member.name for number, peer in self._peers.peers.items() if self._lives(number)]:
            raise FsError(Code.BUSY, f"{living[0]} {ANSWERS_TOO}")
        if node.stable.store.damaged or not node.machine.formatted:
            raise lacks_state(request.name[:64])
        member = self._find(request.name)  # only now: without a state it knows no members
        if member.id != node.member:
            raise FsError(Code.INVALID, f"this is not {member.name}")
        if others:
            log.critical("this member goes on alone", without=[other.name for other in others])
            self._alone()
        call.reply(ChangeMembersReply(member.id))

    def _lives(self, number: int) -> bool:
        if number == self._node.member:
            return True
        peer = self._peers.peers.get(number)
        return peer is not None and peer.control.connected

    def _propose(self, call: Call, kind: ConfChangeKind, who: MemberRecord | int) -> None:
        number, context = (who, b"") if isinstance(who, int) else (who.member, encode_record(who))
        change = ConfChange((ConfChangeItem(kind, number),), context=context)
        try:
            self._node.propose_conf(change, partial(_answer, call, number))
        except FsError as error:
            if error.code is Code.BUSY:
                raise FsError(Code.RETRY, error.detail) from None
            raise

    # --- leadership -------------------------------------------------------------------------------------------

    def _hand_over(self) -> None:
        heir = self.succession.heir()
        if not heir:
            raise FsError(Code.NO_QUORUM, "no other voter lives that could lead")
        self._node.core.transfer_leader(heir)
        self._node.wake()

    def _transfer(self, call: Call, request: ChangeMembers) -> None:
        member = self._find(request.name)
        if member.id == self._node.member:
            call.reply(ChangeMembersReply(member.id))
            return
        if member.id not in self._node.stable.conf.voters:
            raise FsError(Code.INVALID, f"{member.name} is a learner: promote it first")
        if not self._lives(member.id):
            raise FsError(Code.BUSY, f"{member.name} does not answer")
        if self._node.is_full(member.id):
            raise FsError(Code.BUSY, f"the disk of {member.name} is full: make room there first")
        if backlog := self._node.backlog(member.id):
            raise FsError(Code.RETRY, f"{member.name} has {backlog} entries yet to apply: let it catch up first")
        self._node.core.transfer_leader(member.id)
        self._node.wake()
        self._moving.append((call, member.id, self._node.running_s + TRANSFER_WAIT_S))

    def look_after(self) -> None:
        """Answer transfers of leadership, and hand it over where that is better; called every tick."""
        self.succession.look_after()
        if not self._moving:
            return
        waiting, self._moving = self._moving, []
        for call, target, until_s in waiting:
            if self._node.leader == target:
                call.reply(ChangeMembersReply(target))
            elif self._node.running_s > until_s:
                call.fail(FsError(Code.TIMEOUT, "it did not take over in time"))
            else:
                self._moving.append((call, target, until_s))


def _answer(call: Call, number: int, outcome: Optional[Outcome], error: Optional[FsError]) -> None:
    if error is not None:
        call.fail(error)
    else:
        call.reply(ChangeMembersReply(number))
