"""What a member remembers of the others, on a disk that rots."""

from __future__ import annotations

import msgspec

from metadata.server.pins import FilePins
from tests.sim.disk import FaultDisk

KNOWN = {2: b"b" * 16, 3: b"c" * 16}


def test_no_flipped_bit_makes_another_member_a_stranger() -> None:
    disk = FaultDisk()
    pins = FilePins(disk, "/PEERS")
    for member, incarnation in KNOWN.items():
        pins.pin(member, incarnation)
    assert FilePins(disk, "/PEERS").pin(2, b"x" * 16) == KNOWN[2]
    content = disk.read("/PEERS")
    for bit in range(8 * len(content)):
        disk.write("/PEERS", content)
        disk.flip("/PEERS", *divmod(bit, 8))
        pins = FilePins(disk, "/PEERS")
        assert {member: pins.pin(member, incarnation) for member, incarnation in KNOWN.items()} == KNOWN


def test_a_list_without_a_checksum_is_read() -> None:
    disk = FaultDisk()
    disk.write("/PEERS", msgspec.msgpack.encode({"format": 1, "members": KNOWN}))
    assert FilePins(disk, "/PEERS").get(3) == KNOWN[3]
