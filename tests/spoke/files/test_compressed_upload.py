"""A file's sender compresses its pieces, and the hub treats them as the events that they were."""

import asyncio
import math
import random
from base64 import b64decode
from dataclasses import replace

import pytest

from broker import _gossip_ext as ext
from broker import connect
from broker.hub.spokes import registrations
from broker.protocol.codec import encode
from broker.protocol.wire import CloseCode
from broker.spoke.files import sending
from broker.spoke.files.sending import STEP
from broker.spoke.link.link import Link
from broker.spoke.topics import publisher
from tests.ext.rig import UPLOAD
from tests.hub.spokes.rig import listening, registered
from tests.rig import FAST, TIMEOUT, a_hub, a_peer, cut, details, spokes, take, until

TOPIC = "files.image"
NOISE = random.Random(1).randbytes(10 * STEP)
IMAGE = NOISE + bytes(10 * STEP - 1)
PIECES = 20


@pytest.fixture(autouse=True)
def distant_hub(monkeypatch):
    monkeypatch.setattr(publisher, "DISTANT_RTT", 0.0)


@pytest.fixture
def image(tmp_path):
    path = tmp_path / "image"
    path.write_bytes(IMAGE)
    return path


@pytest.fixture
def uploaded(monkeypatch):
    """The frames of events that spokes have queued for their hubs."""
    frames = []
    send = Link.send_topics

    def record(link, batch):
        if is_queued := send(link, batch):
            frames.extend(batch)
        return is_queued

    monkeypatch.setattr(Link, "send_topics", record)
    return frames


def count_compressed(frames):
    return sum(not frame.startswith(b"{") for frame in frames)


async def assert_received(spoke, image):
    await spoke.receive_file(TOPIC, image.with_name("copy"), timeout=TIMEOUT)
    assert image.with_name("copy").read_bytes() == IMAGE


async def test_the_upload_has_about_the_compressed_size_and_subscribers_get_ordinary_events(image, uploaded):
    async with (
        a_hub() as hub,
        spokes(hub.ticket, "sender", "reader") as (sender, reader),
        reader.subscribe(TOPIC) as events,
    ):
        await sender.send_file(TOPIC, image)
        assert len(NOISE) < sum(map(len, uploaded)) < 1.05 * len(NOISE)
        pieces = details(await take(events, PIECES))
        assert b"".join(b64decode(piece["data"]) for piece in pieces) == IMAGE
        await sender.publish(TOPIC, pieces[0], confirm=True)
        assert count_compressed(uploaded) == PIECES


@pytest.mark.parametrize(
    ("lacking", "compressed"), [((), PIECES), (registrations.CAPABILITIES, 0)], ids=["the same", "plain"]
)
async def test_waiting_pieces_are_sent_in_the_form_that_the_next_hub_reads(
    image, uploaded, monkeypatch, lacking, compressed
):
    refused = []
    send = Link.send_topics

    def be_full_at_first(link, batch):
        if link.connects > 1:
            return send(link, batch)
        refused.extend(batch)
        return False

    monkeypatch.setattr(Link, "send_topics", be_full_at_first)
    async with a_hub() as hub, spokes(hub.ticket, "sender", "device") as (sender, device):
        task = asyncio.create_task(sender.send_file(TOPIC, image))
        await until(lambda: count_compressed(refused))
        monkeypatch.setattr(registrations, "CAPABILITIES", set(registrations.CAPABILITIES).difference(lacking))
        cut(hub, "sender")
        await assert_received(device, image)
        # Without acknowledgements, the sender's last query can overtake its pieces.
        await asyncio.gather(task, return_exceptions=bool(lacking))
        assert count_compressed(uploaded) == compressed


@pytest.mark.slow
async def test_no_piece_is_sent_before_a_dialling_hub_has_read_the_registration(image, uploaded, monkeypatch):
    list_files = sending.list_files
    send_control_frame = Link.send_control_frame
    async with a_hub() as hub, listening() as (sender, ticket):
        held = []
        hub.dial(ticket)
        await registered(sender)

        async def list_and_reconnect(*arguments, **options):
            files = await list_files(*arguments, **options)
            monkeypatch.setattr(Link, "send_control_frame", lambda link, frame: held.append((link, frame)))
            cut(hub, "dialled")
            await until(lambda: sender.connected and any(b"hub.register" in frame for _, frame in held))
            return files

        monkeypatch.setattr(sending, "list_files", list_and_reconnect)
        task = asyncio.create_task(sender.send_file(TOPIC, image))
        await until(lambda: sender.counts()["published"] == PIECES - 1)
        assert not uploaded
        monkeypatch.setattr(sending, "list_files", list_files)
        monkeypatch.setattr(Link, "send_control_frame", send_control_frame)
        for link, frame in held:
            link.send_control_frame(frame)
        await task
        assert count_compressed(uploaded) == PIECES


@pytest.mark.parametrize(("metered", "compressed"), [(False, 0), (True, PIECES)])
async def test_a_near_sender_compresses_only_if_it_is_metered(image, uploaded, monkeypatch, metered, compressed):
    monkeypatch.setattr(publisher, "DISTANT_RTT", math.inf)
    async with a_hub() as hub, connect(hub.ticket, options=replace(FAST, metered=metered)) as sender:
        await sender.send_file(TOPIC, image)
        assert count_compressed(uploaded) == compressed


async def test_a_sender_on_websocket_does_not_compress(image, uploaded):
    async with a_hub(http="127.0.0.1:0") as hub, connect(hub.url) as sender:
        await sender.send_file(TOPIC, image)
        await assert_received(sender, image)
        assert count_compressed(uploaded) == 0


async def test_the_hub_decompresses_nothing_for_a_peer_that_has_not_registered():
    registration = encode("hub.register", {"name": "raw", "operations": [], "protocol": 1, "filler": "A" * 400})
    async with a_hub() as hub, a_peer(hub.ticket, hello=False) as peer:
        peer.send("hub.ping", {"n": 1})
        await peer.receive("hub.pong")
        peer.send_frames(ext.compress_upload(registration))
        code, _ = await peer.wait_closed()
        assert code == CloseCode.BAD_UTF8


async def test_each_upload_counts_against_the_publish_rate():
    async with a_hub(limits={"publish_rate_per_node": 10}) as hub, a_peer(hub.ticket) as peer:
        peer.send_frames(*[UPLOAD] * 100)
        error = await peer.receive("hub.error", code="LIMIT")
        assert "publish_rate_per_node" in error["message"]
