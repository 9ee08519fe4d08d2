"""A hub that starts while DNS is broken publishes its address to the lookup service once DNS works, without
a restart."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import pytest

from tests.cli.processes import COMMAND
from tests.faults.gossip_rig import START_TIMEOUT, Program, a_network, until

pytestmark = pytest.mark.system

SERVICES = """
import http.server, socket, threading

class Pkarr(http.server.BaseHTTPRequestHandler):
    def do_PUT(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        print('"put"', flush=True)
        self.send_response(204)
        self.end_headers()

threading.Thread(target=http.server.HTTPServer(("127.0.0.1", 8080), Pkarr).serve_forever, daemon=True).start()
def silent():
    nobody = socket.socket(type=socket.SOCK_DGRAM)
    nobody.bind(("127.0.0.9", 53))
    nobody.recv(1500)
    print('"asked"', flush=True)

threading.Thread(target=silent, daemon=True).start()
names = socket.socket(type=socket.SOCK_DGRAM)
names.bind(("127.0.0.1", 53))
print('"up"', flush=True)
while True:  # every name is here, by IPv4 alone
    asked, who = names.recvfrom(1500)
    end = asked.index(0, 12) + 5
    here = asked[end - 4 : end - 2] == bytes([0, 1])
    answer = bytes([0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 127, 0, 0, 1]) if here else b""
    head = asked[:2] + bytes([0x81, 0x80, 0, 1, 0, here, 0, 0, 0, 0])
    names.sendto(head + asked[12:end] + answer, who)
"""


def test_a_hub_follows_changes_to_resolv_conf(tmp_path: Path) -> None:
    settings = tmp_path / "resolv.conf"
    settings.write_text("nameserver 127.0.0.9\n")  # a server that never answers
    with a_network("n", "host") as network:
        services = Program(network.command("host", sys.executable, "-c", SERVICES), tmp_path, "services", "", {})
        options = ["hub", "--open", "--http", "off", "--json", "--lookup", "http://lookup.lab:8080/pkarr"]
        own = f"mount --bind {shlex.quote(str(settings))} /etc/resolv.conf && exec {shlex.join([*COMMAND, *options])}"
        hub = Program(network.command("host", "unshare", "--mount", "sh", "-c", own), tmp_path, "hub", "", {})
        try:
            until(lambda: "asked" in services.rows(), START_TIMEOUT, lambda: (services.errors, hub.errors))
            settings.write_text("nameserver 127.0.0.1\n")
            until(lambda: "put" in services.rows(), START_TIMEOUT, lambda: hub.errors)
        finally:
            hub.kill()
            services.kill()
