"""Which files programs have mapped, as /proc tells.

The kernel tells a file system nothing of mappings. A mapping is made by who has the file open, so it is enough to look
at those who have opened it; what they have handed on to others, who map it, is not seen.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress


def device_of(number: str) -> str:
    """As in a process's list of mappings, of what the list of mounts calls ``MAJOR:MINOR``."""
    major, minor = map(int, number.split(":"))
    return f"{major:02x}:{minor:02x}"


def mapped_by(thread: int, device: str) -> frozenset[int]:
    """The inodes of a device that a thread's process has mapped; none if it has gone or cannot be seen."""
    found = set()
    with suppress(OSError, ValueError, IndexError), open(f"/proc/{thread}/maps", "rb") as file:
        for line in file:
            fields = line.split(None, 5)
            if fields[3] == device.encode():
                found.add(int(fields[4]))
    return frozenset(found)


def any_mapped(openers: Mapping[int, Collection[int]], device: str) -> bool:
    """Whether one of some inodes is seen to be mapped by one of the threads that have opened it."""
    seen = {thread: mapped_by(thread, device) for thread in set().union(*openers.values())}
    return any(ino in seen[thread] for ino, threads in openers.items() for thread in threads)
