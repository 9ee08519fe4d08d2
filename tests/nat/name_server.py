"""``name_server.py ADDRESS`` is a DNS server that gives every name this IPv4 address. It prints 0 when it is ready."""

import socket
import struct
import sys

HEADER_BYTES = 12
TYPE_A = 1
CLASS_IN = 1
RESPONSE_FLAGS = 0x8180
NAME_OF_QUESTION = 0xC000 | HEADER_BYTES
TTL = 5


def answer(query):
    name_end = query.index(0, HEADER_BYTES) + 1
    question = query[HEADER_BYTES : name_end + 4]
    records = []
    if struct.unpack_from("!H", query, name_end) == (TYPE_A,):
        records.append(
            struct.pack("!HHHIH", NAME_OF_QUESTION, TYPE_A, CLASS_IN, TTL, 4) + socket.inet_aton(sys.argv[1])
        )
    return query[:2] + struct.pack("!5H", RESPONSE_FLAGS, 1, len(records), 0, 0) + question + b"".join(records)


with socket.socket(type=socket.SOCK_DGRAM) as server:
    server.bind(("0.0.0.0", 53))
    print(0, flush=True)  # noqa: T201
    while True:
        query, client = server.recvfrom(1500)
        server.sendto(answer(query), client)
