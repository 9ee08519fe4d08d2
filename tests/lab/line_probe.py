"""Measures a line with UDP. It uses only the standard library, so that it also runs in a container.

``line_probe.py`` is the far end. ``line_probe.py HOST`` measures the path to it, and prints JSON: the shortest round
trip in seconds, the share of round trips that were lost, and the rate in Mbit/s at which a burst arrived there.
"""

# ruff: noqa: T201
import json
import socket
import struct
import sys
import time

PORT, PINGS, BURST, SIZE = 7007, 400, 200, 1250
QUIET_SECONDS = 1.0


def serve(own):
    own.bind(("", PORT))
    print("up", flush=True)
    while True:
        data, sender = own.recvfrom(SIZE)
        own.sendto(data[:8] + struct.pack("d", time.monotonic()), sender)


def exchange(own, count, size, interval):
    """Return when each answered packet was sent, reached the far end, and returned."""
    times, sent, due = [], 0, time.monotonic()
    while (left := due + (QUIET_SECONDS if sent == count else 0) - time.monotonic()) > 0 or sent < count:
        if left <= 0:
            own.settimeout(None)
            own.send(struct.pack("d", time.monotonic()).ljust(size))
            sent, due = sent + 1, (due + interval if sent + 1 < count else time.monotonic())
        own.settimeout(max(left, 0))
        try:
            times.append((*struct.unpack("dd", own.recv(SIZE)), time.monotonic()))
        except (TimeoutError, BlockingIOError):
            continue
        if len(times) == count:
            break
    return times


def measure(own, host):
    own.connect((host, PORT))
    pings, burst = exchange(own, PINGS, 8, 0.001), exchange(own, BURST, SIZE - 28, 0.0005)
    return {
        "rtt": min(back - sent for sent, _, back in pings),
        "lost": 1 - len(pings) / PINGS,
        "mbit": (len(burst) - 1) * SIZE * 8e-6 / (burst[-1][1] - burst[0][1]),
    }


if __name__ == "__main__":
    with socket.socket(type=socket.SOCK_DGRAM) as opened:
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
        print(json.dumps(measure(opened, sys.argv[1])) if sys.argv[1:] else serve(opened))
