"""A mount goes on only with the state that it has known, or with what has become of that.

Its kernel and its programs keep inode numbers, and it has a session by number. A volume that was founded by mistake,
because the only member's disk was not mounted, gives the same numbers out again; so does a state that was put back from
a copy. The mount would read and remove other files than its programs mean. So it is told with each renewal where the
service stands, and says that in the hello of each connection: either can only come about with a restart, which ends
connections.
"""

from __future__ import annotations

import struct

from metadata.raft.core import Role
from metadata.raft.storage import Compacted
from metadata.server.node import Node
from metadata.state.machine import Machine
from node.rpc.server import Call
from node.wire.errors import Code, FsError

_STANDING = struct.Struct("<QQQQ")  # the last founding; the entry that was applied last, its history's mark, its term
_ANOTHER = "it has another volume than this mount has known: start it on that disk, or mount anew"


def standing(machine: Machine) -> bytes:
    """What a mount is to remember."""
    return _STANDING.pack(machine.foundings[-1], machine.applied, machine.mark_at(machine.applied), machine.term)


def _is_of(node: Node, index: int, term: int) -> bool:
    """Whether an entry may be of this term (0: earlier releases tell none). A leader's first entry comes before its
    mark, so where it has taken the place of the only one that is lost, the marks agree."""
    try:
        return not term or node.core.log.term(index) == term
    except Compacted:
        return True


def admit(call: Call, node: Node, machine: Machine) -> bool:
    """Whether a request may be served whose connection has not been judged yet; else it is answered, now or soon.

    RETRY where it is of another volume, whose disk may come back. STATE_DIFFERS where this state has gone back.
    """
    if node.role is not Role.LEADER:
        return True  # it is told who leads
    founded_ns, index, mark, term = _STANDING.unpack(call.known.ljust(_STANDING.size, b"\0")[: _STANDING.size])

    def continues() -> bool:
        """Who goes on alone has lost entries, and leaves out the numbers that they may have given."""
        *former, last = machine.foundings
        same = index <= node.core.log.last and machine.mark_at(index) in (mark, None) and _is_of(node, index, term)
        return founded_ns in former or (founded_ns == last and same)

    def refusal() -> FsError:
        if continues() or not machine.formatted:
            return FsError(Code.RETRY, "the leader has only just begun")
        if founded_ns != machine.foundings[-1]:
            return FsError(Code.RETRY, _ANOTHER)
        return FsError(Code.STATE_DIFFERS, "the metadata were put back to an earlier state: mount anew")

    if machine.formatted and continues():
        call.believed()
        return True
    if not call.answered:  # a leader that was replaced is behind, too, and a new one may not have applied all
        node.read(lambda error: call.fail(error or refusal()))
    return False
