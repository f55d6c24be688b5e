"""``python -m tests.fault.congestion ADDRESS SECONDS``, on a host of ``tests.netns``: all that it sends waits so long.

The link is made slow, and its queue is kept filled; not every kernel has netem.
"""

from __future__ import annotations

import itertools
import socket
import sys
import time

from tests.harness import run

PACKETS_PER_S = 100
PACKET_BYTES = 1000
HEADERS_BYTES = 42  # of Ethernet, IP and UDP
SO_SNDBUFFORCE = 32


def congest(address: str, delay_s: float) -> None:
    """Print a line when the queue is full, and keep it so for ever."""
    rate = f"{PACKETS_PER_S * PACKET_BYTES}bps"
    run("tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", rate, "burst", "2k", "limit", "8m")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.setsockopt(socket.SOL_SOCKET, SO_SNDBUFFORCE, 8 << 20)
        sender.sendto(b"", (address, 9))
        time.sleep(0.1)  # until the neighbour is known little is kept for it
        ahead, began_s = int(delay_s * PACKETS_PER_S), time.monotonic()
        for number in itertools.count(-ahead):
            time.sleep(max(began_s + number / PACKETS_PER_S - time.monotonic(), 0))
            sender.sendto(bytes(PACKET_BYTES - HEADERS_BYTES), (address, 9))
            if number == 0:
                print("full", flush=True)


if __name__ == "__main__":
    congest(sys.argv[1], float(sys.argv[2]))
