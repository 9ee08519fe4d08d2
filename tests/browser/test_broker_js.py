"""broker.js in a page of another origin, with a real hub and Python spokes over iroh."""

import asyncio
import re
from contextlib import aclosing
from itertools import chain, repeat
from random import Random

import orjson
import pytest
from playwright.async_api import Error

from broker.errors import CallError
from broker.protocol.wire import CloseCode
from tests.browser.pages import IN_A_BROWSER, run, wait_for_value
from tests.browser.rig import EXAMPLES, READ, hub_for, join, joined, publish, subscribe
from tests.hub.cluster.leaving_rig import a_cluster, a_load_balancer
from tests.hub.cluster.rig import hold_greetings, send_away
from tests.rig import MetricValues, a_hub, conn_of, cut, details, serving, spokes, take, until
from tests.spoke.rig import HEADERS, echo, echoes
from tests.spoke.topics.rig import numbers

pytestmark = IN_A_BROWSER


async def accounted_for(page, count):
    """Assert that events 1 to ``count`` were each read once and in order, or reported as lost. Return the lost ones."""
    await wait_for_value(page, "got.length + events.lost", count)
    got, verdict = await page.evaluate("[JSON.stringify(got.map(one => parseInt(one))), events.verdict]")
    lost = {seq for a, b in re.findall(r"\[(\d+), (\d+)]", verdict) for seq in range(int(a), int(b) + 1)}
    assert orjson.loads(got) == [seq for seq in range(1, count + 1) if seq not in lost]
    return lost


async def test_the_documented_example_runs(page, site):
    async def stock(sku: str):
        return f"7 of {sku}"

    async def follow():
        yield "a line"

    async with hub_for(site) as hub, serving(hub.ticket, "shop", stock__get=stock, log__follow=follow) as shop:
        code = EXAMPLES[0]
        await page.goto(f"{site}/app")
        await run(page, "window.shown = []; window.show = (...what) => shown.push(what);")
        async with shop.subscribe("orders.seen", since="start") as seen:
            await page.add_script_tag(content=code.replace("127.0.0.1:9464", hub.http_address), type="module")
            assert details(await take(seen, 1)) == [{"id": 7}]
        await wait_for_value(page, "shown.length", 4)
        shown = await page.evaluate("shown")
        assert shown == [["7 of a1"], ["a line"], [{"id": 8}], [{"id": 8}, "complete"]]
        assert await shop.call("page.title") == "app"


async def test_a_scoped_caller_gets_the_text_of_a_call_error_and_of_no_other(page, site):
    logged = []
    page.on("console", lambda message: logged.append(message.text))
    access = {"scopes": {"page": {"call": [">"], "offer": [">"]}}, "default": ["page"]}
    async with joined(page, site, access=access) as (hub, python):
        await run(page, """
            const { CallError } = await import(given);
            hub.operation("crash", () => { throw new Error("hunter2"); });
            hub.operation("refuse", () => { throw new CallError("no card"); });
            await hub.call("refuse").catch(() => {});""", f"http://{hub.http_address}/broker.js")  # fmt: skip
        with pytest.raises(CallError, match=r"^no card$"):
            await python.call("refuse")
        with pytest.raises(CallError, match=r"^crash failed; the log of the spoke that offers it has the reason$"):
            await python.call("crash")
        await until(lambda: any("hunter2" in text for text in logged))


async def test_a_page_answers_fails_streams_and_is_aborted(page, site):
    async with joined(page, site) as (_, python):
        await run(page, """
            window.made = 0;
            hub.operation("who", (input, { identity }) => [input, identity.id]);
            hub.operation("broken", () => { throw new Error("no such tab"); });
            hub.operation("huge", () => "x".repeat(2e6));
            hub.operation("count", async function* () {
                try { for (;;) yield made++; } finally { window.ended = true; }
            });
            await hub.call("who");""")  # fmt: skip
        assert await python.call("who", "ü😀") == ["ü😀", python.node_id]
        for id, message in [("broken", "no such tab"), ("huge", "more than 1048576 bytes")]:
            with pytest.raises(CallError, match=message):
                await python.call(id)
        async with aclosing(aiter(python.stream("count"))) as items:
            assert [await anext(items) for _ in range(1_000)] == list(range(1_000))
        await wait_for_value(page, "window.ended")
        assert await page.evaluate("made") <= 1_000 + 257


async def test_a_page_reads_streams_and_its_calls_end(page, site):
    ended, waiting = [], []

    async def count():
        try:
            for number in range(10**6):
                yield number
        finally:
            ended.append(number)

    async def never():
        waiting.append(asyncio.current_task())
        await asyncio.Event().wait()

    async with joined(page, site) as (hub, _), serving(hub.ticket, "service", count=count, never=never):
        code = "let n = 0; for await (const item of hub.stream('count')) if (item !== n++ || n === 1000) return n;"
        assert await run(page, code) == 1_000
        await until(lambda: ended)
        assert ended[0] <= 1_000 + 257
        await run(page, """
            window.stopping = new AbortController();
            window.first = hub.call("never", null, { signal: stopping.signal }).catch(e => e.name);
            window.second = hub.call("never").catch(e => e.details);""")  # fmt: skip
        await until(lambda: len(waiting) == 2)
        assert await run(page, "stopping.abort(); return first;") == "AbortError"
        await until(waiting[0].done)
        assert await page.evaluate("hub.call('never', null, { timeout: 20 }).catch(e => e.code)") == "TIMEOUT"
        cut(hub, "page")
        assert await page.evaluate("second") == {"retryable": True}


async def test_invalid_use_raises_errors_and_keeps_the_connection(page, site):
    scopes = {"default": ["some"], "scopes": {"some": {"call": [">"], "publish": ["t.>"], "subscribe": ["t.>"]}}}
    async with joined(page, site, access=scopes) as (hub, _):
        conn = conn_of(hub, "page")
        for code, error in {
            "hub.call('nothing')": "OPERATION_NOT_FOUND",
            "hub.publish('hub.register', {})": "BAD_TOPIC",
            "hub.publish(undefined)": "BAD_TOPIC",
            "hub.publish('t.' + 'a'.repeat(300))": "BAD_TOPIC",
            "hub.publish('t.a', 'ü'.repeat(6e5))": "LIMIT",
            "hub.publish('t.a', '😀'[0])": "VALIDATION_ERROR",
            "hub.publish('secret')": "ACCESS_DENIED",
            "hub.operation('a b', () => 1)": "VALIDATION_ERROR",
            "hub.subscribe([])": "BAD_PATTERN",
            "hub.subscribe('t.(')": "BAD_PATTERN",
            "hub.subscribe('t.a', { since: 'yesterday' })": "VALIDATION_ERROR",
            "Array.fromAsync(hub.subscribe('t.*.*.*.*'))": "BAD_PATTERN",
            "Array.fromAsync(window.denied = hub.subscribe('secret'))": "ACCESS_DENIED",
        }.items():
            assert await run(page, f"try {{ await {code}; }} catch (e) {{ return e.code; }}") == error, code
        assert await page.evaluate("[denied.verdict, !!denied.why]") == ["pending", True]
        await subscribe(page)
        await run(page, r"await hub.publish('t.a', ['\\ud800', 1e20]);")
        await wait_for_value(page, "[got, events.verdict]", [[["\\ud800", 1e20]], "complete"])
        assert conn_of(hub, "page") == conn


async def test_listeners_subscribe_by_reference(page, site):
    async with joined(page, site) as (hub, python):
        await run(page, """
            window.got = [];
            window.stopping = new AbortController();
            window.twice = e => got.push([e instanceof CustomEvent, e.topic, e.detail]);
            hub.addEventListener("t.*", twice);
            hub.addEventListener("t.*", twice);
            hub.addEventListener("t.*", () => got.push("once"), { once: true });
            hub.addEventListener("t.*", { handleEvent: e => got.push(e.detail) }, { signal: stopping.signal });
            hub.dispatchEvent(new CustomEvent("t.a", { detail: 1 }));""")  # fmt: skip
        await wait_for_value(page, "got", [[True, "t.a", 1], "once", 1])
        await run(page, "got.length = 0; hub.removeEventListener('t.*', twice);")
        await python.publish("t.a", 2, carrier="datagram")
        await wait_for_value(page, "got", [2])
        await run(page, "stopping.abort();")
        await until(lambda: not MetricValues(hub)("patterns"))


async def test_an_invite_admits_all_tabs_until_a_ban(page, site):
    async with hub_for(site, open=False) as hub:
        with pytest.raises(Error, match="not admitted"):
            await join(page, site, hub)
        node_id = await join(page, site, hub, invite=hub.router.admission.create_invite(("full",), 60)[0])
        assert await join(await page.context.new_page(), site, hub) == node_id
        await subscribe(page)
        hub.router.admission.ban(node_id)
        await wait_for_value(page, "[hub.state, window.end?.details.code]", ["closed", 4033])


async def test_a_token_in_place_of_a_key(page, site):
    async with hub_for(site) as hub:
        assert [await join(page, site, hub, token="tok_" + "ab" * 32)] == list(hub.router.sessions.by_node)
        await run(page, "await hub.publish('t.a', 1);")


async def test_a_foreign_page_is_told_what_to_configure(page, site):
    async with a_hub(http="127.0.0.1:0") as hub:
        with pytest.raises(Error, match=r"web\.origins"):
            await join(page, site, hub)


async def test_a_page_that_never_reads_does_not_block_publishers(page, site):
    async with joined(page, site, topics={"ring_events": 2_000}) as (hub, python):
        await subscribe(page, then="")
        await publish(python, range(1, 1_101))
        await until(lambda: hub.router.topics.by_name["t.a"].paused)
        await publish(python, range(1_101, 6_001))
        assert await page.evaluate("events.verdict") == "pending"
        await run(page, READ)
        assert 2_900 <= len(await accounted_for(page, 6_000)) < 4_900
        assert "LOST" in await page.evaluate("errors")


async def test_events_beyond_the_buffer_limit_are_repaired_later(page, site):
    async with joined(page, site) as (_, python):
        await subscribe(page, then="hub.addEventListener('t.*', e => window.last = e.detail);")
        for first in range(1, 17_001, 1_000):
            await publish(python, range(first, first + 1_000))
            await wait_for_value(page, "window.last", first + 999)
        await run(page, READ)
        assert not await accounted_for(page, 17_000)
        await wait_for_value(page, "events.verdict", f"repaired({17_000 - 16_384})")


async def test_publishers_keep_the_hubs_order_beyond_the_buffer_limit(page, site):
    async with joined(page, site) as (hub, python), spokes(hub.ticket, "other") as (other,):
        await subscribe(page, then="hub.addEventListener('t.*', e => window.last = e.detail);")
        for first in range(1, 17_001, 1_000):
            await publish(python, range(first, first + 1_000))
            await wait_for_value(page, "window.last", first + 999)
        for number, publisher in enumerate([other, python] * 3, 17_001):
            await publish(publisher, [number])
        await wait_for_value(page, "window.last", 17_006)
        await run(page, READ)
        assert not await accounted_for(page, 17_006)


async def test_publishers_keep_the_hubs_order_if_a_resume_is_interrupted(page, site):
    await page.add_init_script(
        """WebSocket = class extends WebSocket {
          set onmessage(take) {
            super.onmessage = take && (one => {
              const isAnswer = one.data.includes('"tag"');
              if (window.isDeaf && isAnswer) window.isAnswered = true;
              // A watermark that follows an event on the connection says that the event has arrived.
              const isLost = one.data.includes('"type":"t.a"') || (one.data.includes('"mark"') && !isAnswer);
              if (!(window.isDeaf && isLost)) take(one);
            });
          }
        }"""
    )
    async with joined(page, site) as (hub, python), spokes(hub.ticket, "other") as (other,):
        await subscribe(page)
        await run(page, "window.isDeaf = true;")
        for number, publisher in enumerate([other, python] * 3, 1):
            await publish(publisher, [number])
        cut(hub, "page")
        await wait_for_value(page, "window.isAnswered", True)  # with a watermark beyond the events, which never come
        await run(page, "hub.addEventListener('__state', () => (window.isDeaf = false));")
        cut(hub, "page")
        assert not await accounted_for(page, 6)


async def test_a_page_that_hangs_costs_the_hub_little(page, site):
    async with joined(page, site, topics={"ring_events": 100}) as (hub, python):
        await subscribe(page)
        async with page.expect_event("dialog") as opened:
            page.on("dialog", lambda _: None)
            await run(page, "setTimeout(alert);")
        await publish(python, (f"{seq:<20000}" for seq in range(1, 1_501)))
        assert hub.router.transport.stats(conn_of(hub, "page")).queued_bytes < 3_000_000
        await (await opened.value).dismiss()
        assert await accounted_for(page, 1_500)


async def test_reconnects_lose_and_duplicate_nothing_in_either_direction(page, site):
    rng = Random(1)
    async with joined(page, site) as (hub, python), python.subscribe("up", since="start") as up:
        await subscribe(page)
        for first in range(1, 3_001, 500):
            await run(
                page,
                "window.sent = Promise.all(Array.from({length: 500}, (_, n) => hub.publish('up', given + n)));",
                first,
            )
            middle = first + rng.randrange(min(first, 500))  # the first cut precedes all events
            await publish(python, range(first, middle))
            cut(hub, "page")
            await publish(python, range(middle, first + 500))
            assert not await accounted_for(page, first + 499)
            await run(page, "await sent;")
        assert details(await take(up, 3_000)) == list(range(1, 3_001))
        await wait_for_value(page, "events.verdict.startsWith('repaired')")


async def test_ten_minutes_of_sleep(page, site):
    """The laptop sleeps: the hub drops the connection, and the page is never notified."""
    await page.add_init_script(
        "WebSocket = class extends WebSocket { constructor(...a) { window.socket = super(...a); } }"
    )
    await page.clock.install()
    async with joined(page, site) as (hub, python):
        await subscribe(page)
        await publish(python, [1])
        await wait_for_value(page, "got", [1])
        await run(page, "socket.onclose = socket.onmessage = socket.send = () => {};")
        cut(hub, "page")
        await publish(python, [2, 3])
        await page.clock.fast_forward("10:00")
        assert await page.evaluate("events.verdict") == "pending"
        await page.clock.fast_forward("00:11")
        await wait_for_value(page, "[got, events.verdict]", [[1, 2, 3], "repaired(2)"])


@pytest.mark.parametrize(("remembers", "verdict"), [(True, "complete"), (False, "unknown")])
async def test_a_restart_of_the_hub(page, site, tmp_path, remembers, verdict):
    data = tmp_path if remembers else None
    async with joined(page, site, data=data) as (hub, _):
        await subscribe(page)
        await run(page, "hub.operation('page.title', () => document.title); await hub.publish('t.a', 1);")
        await wait_for_value(page, "got", [1])
    await wait_for_value(page, "events.verdict", "pending")
    await run(page, "window.sent = hub.publish('up', 'meanwhile');")
    async with hub_for(site, data=data, http=hub.http_address) as hub, spokes(hub.ticket, "python") as (python,):
        await run(page, "await sent; await hub.publish('t.a', 2);")
        await wait_for_value(page, "[got, events.verdict]", [[1, 2], verdict])
        assert await python.call("page.title") == "app"
        async with python.subscribe("t.a", since="start") as refilled:
            assert details(await take(refilled, 2)) == [1, 2]


async def test_events_keep_their_order_across_topics_and_a_restart_of_the_hub(page, site, tmp_path):
    # The first topic gets more events than its credit.
    send = "window.sent = given.map(n => hub.publish(n % 100 < 98 ? 't.b' : 't.a', [n]));"
    async with joined(page, site, data=tmp_path) as (hub, _):
        await run(page, send + "await Promise.all(sent);", list(range(400)))
        assert await numbers(hub) == list(range(400))
    await wait_for_value(page, "hub.state", "connecting")
    await run(page, send, list(range(400, 600)))
    async with hub_for(site, data=tmp_path, http=hub.http_address) as hub:
        await run(page, "await Promise.all(sent);")
        assert await numbers(hub) == list(range(600))


@pytest.mark.parametrize(("hub_says_it_waits", "order"), [(False, [0, 1, 2, 3, 4]), (True, [0, 1, 3, 4, 2])])
async def test_only_the_hubs_word_lets_a_topic_pass_an_unanswered_one(page, site, tmp_path, hub_says_it_waits, order):
    send = "window.sent = given.map(n => hub.publish(n % 2 ? 't.b' : 't.a', [n]));"
    async with joined(page, site, data=tmp_path) as (hub, _):
        await run(page, send + "await Promise.all(sent);", [0, 1])
        topics, late = hub.router.topics, []
        answer = topics.on_publisher_head
        topics.on_publisher_head = lambda *args: late.append(args) if args[2].topic == "t.a" else answer(*args)
        for session in list(hub.router.sessions.values()):
            hub.router.sessions.close(session.peer, CloseCode.INTERNAL, "cut by a test")
        await until(lambda: late)
        await run(page, send, [2, 3])
        await run(page, "const now = Date.now; Date.now = () => now() + 11e3; sent.push(hub.publish('t.b', [4]));")
        if hub_says_it_waits:
            hub.router.sessions.tell_waiting(hub.router.sessions[late[0][0]], "the store fails", "t.a")
            topics.schedule_flush()
            await run(page, "await sent[2];")
        answer(*late[0])
        topics.schedule_flush()
        await run(page, "await Promise.all(sent);")
        assert await numbers(hub) == order


async def test_the_back_button(page, site):
    async with joined(page, site) as (hub, python):
        await subscribe(page)
        await run(
            page,
            "hub.addEventListener('ask', () => hub.publish('state', [got, events.verdict])); await hub.publish('up');",
        )
        await page.goto(f"{site}/elsewhere")
        await until(lambda: len(hub.router.sessions) == 1)
        await publish(python, [1, 2])
        await run(page, "history.back();")
        await until(lambda: MetricValues(hub)("events_delivered_total") >= 2)
        async with python.subscribe("state", since="start") as state:  # playwright loses sight of a restored page
            await publish(python, [None], "ask")
            assert details(await take(state, 1)) == [[[1, 2], "repaired(2)"]]


async def test_a_closed_client_never_reconnects(page, site):
    await page.clock.install()
    async with joined(page, site) as (hub, _):
        await run(
            page,
            "hub.close(); WebSocket = function () { window.dialled = true; }; dispatchEvent(new Event('pageshow'));",
        )
        await page.clock.fast_forward("10:00")
        assert await page.evaluate("[hub.state, window.dialled]") == ["closed", None]
        await until(lambda: len(hub.router.sessions) == 1)


async def test_last_values(page, site, tmp_path):
    async with joined(page, site, data=tmp_path):
        await run(page, "for (const one of ['old', 'last']) await hub.publish('t.a', one, { key: 'k' });")
        await run(page, f"window.events = hub.subscribe('t.a', {{ since: 'last' }}); {READ}")
        await run(page, "await hub.publish('t.a', 'new');")
        await wait_for_value(page, "[got, events.verdict]", [["last", "new"], "complete"])
        assert await run(page, "for await (const e of hub.subscribe('t.a', { since: 1 })) return e.meta.key;") == "k"


async def test_events_and_calls_carry_headers(page, site):
    async with joined(page, site) as (hub, python), serving(hub.ticket, "provider", echo=echo, echoes=echoes):
        code = """const headers = given, found = [];
            hub.operation("page.echo", (_, call) => call.headers);
            window.heard = new Promise(done => hub.addEventListener("back", event => done(event.headers)));
            const events = hub.subscribe("t");
            await hub.publish("t", 1, { headers: new Map(Object.entries(headers)) });
            await hub.publish("t", 2);
            for await (const event of events) if (found.push(event.headers) === 2) break;
            found.push(await hub.call("echo", null, { headers }));
            for await (const output of hub.stream("echoes", null, { headers })) found.push(output);
            for (const headers of ["a", { a: 1 }, { "": "b" }, { a: "é".repeat(4093) }]) {
                found.push(await hub.publish("t", 3, { headers }).catch(error => error.code));
            }
            return found;"""
        assert await run(page, code, HEADERS) == [HEADERS, {}, *[HEADERS] * 3, *["VALIDATION_ERROR"] * 4]
        assert [await python.call("page.echo", headers=headers) for headers in (HEADERS, None)] == [HEADERS, {}]
        await python.publish("back", headers=HEADERS)
        assert await page.evaluate("heard") == HEADERS


async def test_a_call_goes_only_to_the_named_spoke(page, site):
    async with joined(page, site) as (hub, _), serving(hub.ticket, "k1", who=lambda: "k1"):
        code = """const ask = to => hub.call("who", null, { to }).catch(error => error.details?.reason ?? error.name);
            return Promise.all(["k1", "k2", "", null].map(ask));"""
        assert await run(page, code) == ["k1", "unknown", "TypeError", "TypeError"]


async def test_no_call_takes_a_socket_that_a_moving_page_may_give_up(
    page, site, tmp_path, unused_tcp_port, monkeypatch
):
    web = {"origins": [site, f"http://127.0.0.1:{unused_tcp_port}"]}
    async with a_cluster(tmp_path, 2, http="127.0.0.1:0", web=web) as cluster:
        old, new = cluster.hubs
        async with a_load_balancer(unused_tcp_port, chain([old], repeat(new))), serving(new.ticket, "python") as python:
            await page.goto(f"{site}/app")
            code = """window.hub = await (await import("/broker.js")).connect(given);
                hub.operation("quick", () => "quick");
                return hub.nodeId;"""
            node_id = await run(page, code, f"ws://127.0.0.1:{unused_tcp_port}/ws")
            await until(lambda: new.router.calls.count_providers("quick"))
            held = hold_greetings(monkeypatch, new)
            send_away(old, node_id, new)
            await until(lambda: held)
            assert await python.call("quick", to=node_id) == "quick"
            await until(lambda: len(held) == 2)  # the first attempt has timed out
            held.pop()()
            await until(lambda: not old.router.sessions.open_peers(node_id))
            assert await python.call("quick", to=node_id) == "quick"
            await run(page, "hub.close()")


async def test_a_page_moves_before_its_hub_stops_and_its_calls_finish(page, site, tmp_path, unused_tcp_port):
    started, release = asyncio.Event(), asyncio.Event()

    async def slow() -> str:
        started.set()
        await release.wait()
        return "slow"

    web = {"origins": [site, f"http://127.0.0.1:{unused_tcp_port}"]}
    async with a_cluster(tmp_path, 2, http="127.0.0.1:0", web=web) as cluster:
        old, new = cluster.hubs
        async with (
            a_load_balancer(unused_tcp_port, chain([old, old], repeat(new))),
            serving(new.ticket, "python", slow=slow) as python,
        ):
            await page.goto(f"{site}/app")
            code = """window.hub = await (await import("/broker.js")).connect(given);
                window.states = [];
                hub.addEventListener("__state", e => states.push(e.detail));
                hub.operation("held", () => new Promise(done => (window.answer = done)));
                hub.operation("quick", () => "quick");"""
            await run(page, code, f"ws://127.0.0.1:{unused_tcp_port}/ws")
            await subscribe(page)
            await until(lambda: new.router.calls.count_providers("quick") and old.router.calls.count_providers("slow"))
            await run(page, "window.slow = hub.call('slow')")
            held = asyncio.create_task(python.call("held"))
            await started.wait()
            await wait_for_value(page, "'answer' in window")
            await publish(python, [1])

            stopping = asyncio.create_task(cluster.stop(old))
            await wait_for_value(page, "hub.hubId", new.node_id)
            await until(lambda: new.router.calls.local_candidates("quick"))  # withdrawn at the old hub
            assert await python.call("quick") == "quick"
            await run(page, "await hub.publish('t.b', 2)")
            assert not stopping.done()
            release.set()
            assert await run(page, "answer('held'); return await slow") == "slow"
            assert (await held, await stopping) == ("held", {"calls": 0, "queued_bytes": 0})
            await wait_for_value(page, "[got.toSorted(), states]", [[1, 2], []])
            await run(page, "hub.close()")
