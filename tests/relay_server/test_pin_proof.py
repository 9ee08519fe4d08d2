"""A pinned certificate is public, so a relay must also prove that it has the key.

OpenSSL serves no certificate without its key, so the mock relay writes its half of the handshake itself.
"""

from __future__ import annotations

import asyncio
import hmac
import ssl
import struct
from datetime import UTC, datetime
from hashlib import sha256

import pytest

from broker import Spoke
from broker import _gossip_ext as ext
from broker.protocol.ticket import Ticket
from broker.runtime.x509 import Party, certificate_pem
from tests.rig import TIMEOUT

CHANGE_CIPHER, ALERT, HANDSHAKE, ENCRYPTED = 20, 21, 22, 23
X25519, ED25519, TLS12, TLS13 = b"\x00\x1d", b"\x08\x07", b"\x03\x03", b"\x03\x04"
BASE_POINT = b"\x09" + bytes(31)
"""The server's key share. With it, the shared secret is the client's own share."""
RANDOM = bytes(range(32))


def sized(width: int, data: bytes) -> bytes:
    return len(data).to_bytes(width, "big") + data


def message(kind: int, *parts: bytes) -> bytes:
    return bytes([kind]) + sized(3, b"".join(parts))


def record(kind: int, data: bytes) -> bytes:
    return bytes([kind]) + TLS12 + sized(2, data)


async def read_record(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    head = await reader.readexactly(5)
    return head[0], await reader.readexactly(int.from_bytes(head[3:], "big"))


def chacha20(key: bytes, nonce: bytes, size: int) -> bytes:
    """Return the key stream of RFC 8439."""
    columns = [(i, 4 + i, 8 + i, 12 + i) for i in range(4)]
    diagonals = [(i, 4 + (i + 1) % 4, 8 + (i + 2) % 4, 12 + (i + 3) % 4) for i in range(4)]
    stream = b""
    while len(stream) < size:
        start = struct.unpack("<16I", b"expand 32-byte k" + key + struct.pack("<I", len(stream) // 64) + nonce)
        x = list(start)
        for a, b, c, d in (columns + diagonals) * 10:
            for total, term, mixed, bits in ((a, b, d, 16), (c, d, b, 12), (a, b, d, 8), (c, d, b, 7)):
                x[total] = (x[total] + x[term]) % 2**32
                x[mixed] ^= x[total]
                x[mixed] = (x[mixed] << bits | x[mixed] >> (32 - bits)) % 2**32
        stream += struct.pack("<16I", *((one + other) % 2**32 for one, other in zip(x, start, strict=True)))
    return stream[:size]


def expand(secret: bytes, label: bytes, context: bytes = b"", size: int = 32) -> bytes:
    info = size.to_bytes(2, "big") + sized(1, b"tls13 " + label) + sized(1, context)
    return hmac.digest(secret, info + b"\x01", "sha256")[:size]


def crypt(secret: bytes, data: bytes) -> tuple[bytes, bytes]:
    """Encrypt or decrypt the first record under a traffic secret. Return it, and the key of its tag."""
    stream = chacha20(expand(secret, b"key"), expand(secret, b"iv", size=12), 64 + len(data))
    return bytes(one ^ other for one, other in zip(data, stream[64:], strict=True)), stream[:32]


def seal(secret: bytes, messages: bytes) -> bytes:
    text, key = crypt(secret, messages + bytes([HANDSHAKE]))
    head = record(ENCRYPTED, text + bytes(16))[:5]
    covered = head + bytes(11) + text + bytes(-len(text) % 16) + struct.pack("<QQ", len(head), len(text))
    factor, tag = int.from_bytes(key[:16], "little") & 0x0FFFFFFC0FFFFFFC0FFFFFFC0FFFFFFF, 0
    for at in range(0, len(covered), 16):
        tag = (tag + int.from_bytes(covered[at : at + 16] + b"\x01", "little")) * factor % (2**130 - 5)
    return head + text + ((tag + int.from_bytes(key[16:], "little")) % 2**128).to_bytes(16, "little")


def flight_12(hello: bytes, certificate: bytes, signer: bytes) -> bytes:
    share = b"\x03" + X25519 + sized(1, BASE_POINT)
    signature = ext.sign(signer, hello[6:38] + RANDOM + share)
    messages = (
        message(2, TLS12, RANDOM, sized(1, b""), b"\xcc\xa9\x00", sized(2, b"\x00\x17\x00\x00")),
        message(11, sized(3, sized(3, certificate))),
        message(12, share, ED25519, sized(2, signature)),
        message(14),
    )
    return record(HANDSHAKE, b"".join(messages))


def flight_13(hello: bytes, certificate: bytes, signer: bytes) -> tuple[bytes, bytes]:
    """Return the server's records, and the secret with which the client encrypts its reply."""
    extensions = b"\x00\x2b" + sized(2, TLS13) + b"\x00\x33" + sized(2, X25519 + sized(2, BASE_POINT))
    reply = message(2, TLS12, RANDOM, hello[38 : 39 + hello[38]], b"\x13\x03\x00", sized(2, extensions))
    salt = expand(hmac.digest(bytes(32), bytes(32), "sha256"), b"derived", sha256().digest())
    secret = hmac.digest(salt, hello.partition(b"\x00\x24" + X25519 + b"\x00\x20")[2][:32], "sha256")
    own, clients = (expand(secret, side + b" hs traffic", sha256(hello + reply).digest()) for side in (b"s", b"c"))
    rest = message(8, sized(2, b"")) + message(11, sized(1, b""), sized(3, sized(3, certificate) + sized(2, b"")))
    signed = b" " * 64 + b"TLS 1.3, server CertificateVerify\0" + sha256(hello + reply + rest).digest()
    rest += message(15, ED25519, sized(2, ext.sign(signer, signed)))
    rest += message(20, hmac.digest(expand(own, b"finished"), sha256(hello + reply + rest).digest(), "sha256"))
    return record(HANDSHAKE, reply) + seal(own, rest), clients


@pytest.mark.parametrize("has_key", [True, False])
@pytest.mark.parametrize("version", ["1.2", "1.3"])
async def test_a_pinned_certificate_is_accepted_only_with_its_key(version: str, has_key: bool) -> None:
    party, now = Party("relay", ext.generate_secret()), datetime.now(UTC)
    pem = certificate_pem(party, party, hosts=["127.0.0.1"], serial=1, since=now, until=now)
    certificate, signer = ssl.PEM_cert_to_DER_cert(pem.decode()), party.secret if has_key else ext.generate_secret()
    continued: asyncio.Queue[bool] = asyncio.Queue()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            _, hello = await read_record(reader)
            flight, secret = flight_13(hello, certificate, signer)
            writer.write(flight if version == "1.3" else flight_12(hello, certificate, signer))
            kind = CHANGE_CIPHER
            while kind == CHANGE_CIPHER:
                kind, data = await read_record(reader)
            continued.put_nowait((crypt(secret, data[:-16])[0][-1] if kind == ENCRYPTED else kind) != ALERT)
        except (asyncio.IncompleteReadError, ConnectionError):
            pass  # the spoke has closed
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"https://{ext.node_id(party.secret)}@127.0.0.1:{server.sockets[0].getsockname()[1]}"
        spoke = Spoke()
        spoke.start(Ticket(ext.node_id(ext.generate_secret()), relays=(url,)))
        try:
            assert await asyncio.wait_for(continued.get(), TIMEOUT) == has_key
        finally:
            await spoke.close()
