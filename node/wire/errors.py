"""One taxonomy of errors. The only place where an errno is chosen.

``FsError`` is what every layer raises and what travels in an error reply. Its ``code`` decides the errno that a
program on the mount sees, whether the sender may try again, and the exit code of a command.
"""

from __future__ import annotations

import enum
import errno
from typing import Optional


class Code(enum.IntEnum):
    """Why a request failed. Numbers are part of the wire protocol: append, never renumber."""

    # What POSIX asks for
    NOT_FOUND = 1
    EXISTS = 2
    NOT_DIRECTORY = 3
    IS_DIRECTORY = 4
    NOT_EMPTY = 5
    INVALID = 6
    NAME_TOO_LONG = 7
    NO_SPACE = 8
    OVER_QUOTA = 9
    STALE = 10
    NO_ATTRIBUTE = 11
    RANGE = 12
    FILE_TOO_BIG = 13
    LOOP = 14
    ACCESS = 15
    PERMISSION = 16
    BUSY = 17
    TOO_MANY_LINKS = 18
    NOT_SUPPORTED = 19
    TOO_BIG = 20
    READ_ONLY = 21
    BAD_HANDLE = 22
    INTERRUPTED = 23
    LOCKED = 24  # by somebody else
    DEADLOCK = 25
    NO_LOCKS = 26
    BEYOND_END = 27  # of the file, or of its data
    # What a distributed system adds
    IO = 40
    TIMEOUT = 41
    UNREACHABLE = 42
    NOT_LEADER = 43
    OVERLOADED = 44
    UNKNOWN_SESSION = 45
    FENCED = 46
    RETRY = 47
    VERSION_MISMATCH = 48
    STALE_SEQUENCE = 49
    SKIPPED = 50
    STALE_EPOCH = 51
    LOG_FULL = 53  # too much data waits in the log: put it on chunk servers
    MEMBER_FULL = 54  # the leader's log takes nothing at all until its disk has room, so nothing overtakes this either
    LEASES_GONE = 52  # the session holds leases of an earlier leader: it must drop them, then ask again
    CORRUPT_BLOCK = 60
    MISSING_BLOCK = 61
    PROTOCOL = 70
    UNSUPPORTED_VERSION = 71
    FOREIGN_CLUSTER = 72
    UNAUTHORIZED = 73
    SHUTTING_DOWN = 74
    STATE_DIFFERS = 75  # a member's state is not that of the others: it must not serve
    STATE_DAMAGED = 77  # a member's state cannot be read any more
    NO_QUORUM = 76  # what is asked for would leave the metadata service without enough living voters

    @classmethod
    def _missing_(cls, value: object) -> Optional[Code]:
        """A number that only newer peers know."""
        return cls.IO if isinstance(value, int) else None


_ERRNO: dict[Code, int] = {
    Code.NOT_FOUND: errno.ENOENT,
    Code.EXISTS: errno.EEXIST,
    Code.NOT_DIRECTORY: errno.ENOTDIR,
    Code.IS_DIRECTORY: errno.EISDIR,
    Code.NOT_EMPTY: errno.ENOTEMPTY,
    Code.INVALID: errno.EINVAL,
    Code.NAME_TOO_LONG: errno.ENAMETOOLONG,
    Code.NO_SPACE: errno.ENOSPC,
    Code.OVER_QUOTA: errno.EDQUOT,
    Code.STALE: errno.ESTALE,
    Code.NO_ATTRIBUTE: errno.ENODATA,
    Code.RANGE: errno.ERANGE,
    Code.FILE_TOO_BIG: errno.EFBIG,
    Code.LOOP: errno.ELOOP,
    Code.ACCESS: errno.EACCES,
    Code.PERMISSION: errno.EPERM,
    Code.BUSY: errno.EBUSY,
    Code.TOO_MANY_LINKS: errno.EMLINK,
    Code.NOT_SUPPORTED: errno.EOPNOTSUPP,
    Code.TOO_BIG: errno.E2BIG,
    Code.READ_ONLY: errno.EROFS,
    Code.BAD_HANDLE: errno.EBADF,
    Code.INTERRUPTED: errno.EINTR,
    Code.LOCKED: errno.EAGAIN,
    Code.DEADLOCK: errno.EDEADLK,
    Code.NO_LOCKS: errno.ENOLCK,
    Code.BEYOND_END: errno.ENXIO,
    Code.TIMEOUT: errno.ETIMEDOUT,
    Code.MEMBER_FULL: errno.ENOSPC,
}

_RETRYABLE = frozenset({Code.NOT_LEADER, Code.OVERLOADED, Code.RETRY, Code.UNREACHABLE, Code.SHUTTING_DOWN})
# What a peer says of us rather than of itself: the same will be true of the next attempt, until somebody mends it
REFUSALS = frozenset({Code.UNAUTHORIZED, Code.FOREIGN_CLUSTER, Code.UNSUPPORTED_VERSION})
# A chunk server that says one of these has not said no to the data: the same request may succeed there later
TRANSIENT = REFUSALS | {
    Code.UNREACHABLE, Code.TIMEOUT, Code.OVERLOADED, Code.SHUTTING_DOWN, Code.RETRY, Code.STALE_EPOCH,
}
AWAY = frozenset({Code.UNREACHABLE, Code.SHUTTING_DOWN})  # the peer is not there, and it costs little to find that out
# A peer has failed at a request, or its answer cannot be read
BOTCHED = frozenset({Code.IO, Code.PROTOCOL})
NO_ROOM = frozenset({Code.NO_SPACE, Code.MEMBER_FULL})
# A mutation that fails so may have been executed, by this try or one before: only its own number finds that out
UNDECIDED = REFUSALS | BOTCHED | NO_ROOM | {Code.TIMEOUT, Code.OVERLOADED}


class FsError(Exception):
    """A request failed in a way that the taxonomy names. ``detail`` is one line for a person."""

    def __init__(self, code: Code, detail: str = "", *, hint: int = 0) -> None:  # noqa: B042  never pickled
        super().__init__(code, detail)
        self.code = code
        self.detail = detail
        self.hint = hint  # NOT_LEADER: the member to ask instead, 0 when unknown

    @property
    def errno(self) -> int:
        """The errno that a program on the mount sees. Everything unnamed is EIO."""
        return _ERRNO.get(self.code, errno.EIO)

    @property
    def retryable(self) -> bool:
        """Whether the same request (same session and sequence) may be sent again, perhaps to another member."""
        return self.code in _RETRYABLE

    def anew(self) -> FsError:
        """The same, to be kept or raised once more. One that was raised keeps all frames that it has passed, with the
        data that they refer to, and adds to them each time."""
        return FsError(self.code, self.detail)

    def __str__(self) -> str:
        return f"{self.code.name}: {self.detail}" if self.detail else self.code.name


class ProtocolError(FsError):
    """A peer broke the protocol; it costs that peer the connection and nothing else."""

    def __init__(self, detail: str) -> None:  # noqa: B042  never pickled
        super().__init__(Code.PROTOCOL, detail)


class FatalDiskError(Exception):
    """The disk broke a promise: a sync failed, or a database is damaged. It is no answer to a request: the process
    ends, without writing anything more, and its next start finds out what is left."""
