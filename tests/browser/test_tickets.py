"""What broker.js does with a ticket before it needs the WebAssembly build. test_iroh.py has the rest."""

from dataclasses import replace

import pytest_asyncio

from broker.protocol.ticket import Ticket
from tests.browser.pages import IN_A_BROWSER, run

pytestmark = IN_A_BROWSER

OTHER = Ticket("cd" * 32, relays=(f"https://{'ef' * 32}@127.0.0.1:2",))
TICKET = Ticket("ab" * 32, ("127.0.0.1:1",), ("https://127.0.0.1:1",), others=(OTHER,))
CONNECT = """const { connect } = await import("/broker.js");
    return connect(given.ticket, given.options).catch(({ code, message }) => [code, message]);"""


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser, site):
    """A page whose logged errors do not fail the test, because Chromium logs each file that is missing."""
    async with await browser.new_context() as context:
        page = await context.new_page()
        await page.goto(f"{site}/app")
        yield page


async def test_tickets_of_every_length_are_read_as_python_wrote_them(page):
    secrets = ["s" * length for length in range(1, 130)]  # every position in a block of base32 and of BLAKE2b
    texts = [replace(TICKET, secret=secret).encode() for secret in secrets]
    texts[0] = f" {texts[0][:50].upper()}\n{texts[0][50:]}\n"
    read = await run(page, "return given.map((await import('/iroh-ticket.js')).readTicket)", texts)
    hubs = [{"id": hub.node_id, "relays": list(hub.relays)} for hub in (TICKET, OTHER)]
    assert read == [{"hubs": hubs, "invite": secret} for secret in secrets]


async def test_no_changed_or_missing_character_goes_unnoticed(page):
    text = TICKET.encode()
    damaged = [text[:at] + ("a" if text[at] != "a" else "b") + text[at + 1 :] for at in range(4, len(text))]
    damaged += [text[:at] for at in range(4, len(text))] + [text + "a"]
    code = """const { readTicket } = await import("/iroh-ticket.js");
        return given.map(text => { try { return readTicket(text); } catch (error) { return error.message; } });"""
    assert [one for one in await run(page, code, damaged) if "cut off or mistyped" not in one] == []


async def test_a_ticket_that_a_page_cannot_use_is_rejected_with_the_cause(page):
    text = replace(TICKET, secret="hidden").encode()
    for ticket, cause in {
        text[:-9]: "cut off or mistyped",
        text[:60] + "!" + text[61:]: '"!" at character 61',
        "hub2" + text[4:]: 'must start with "hub1"',
        f"{text}.": f'"." at character {len(text) + 1}',
        **dict.fromkeys([text[1:], f"<{text}>", f"%20{text}", f"invite={text}", f"#{text}"], 'must start with "hub1"'),
        "relay1" + text[4:]: "this is a relay ticket",
        f"{TICKET.node_id}@127.0.0.1:1": "without a relay",
        Ticket(TICKET.node_id, TICKET.addrs).encode(): "names no relay",
        Ticket(TICKET.node_id, relays=("not a URL",)).encode(): "malformed",
    }.items():
        code, message = await run(page, CONNECT, {"ticket": ticket})
        assert (code, cause in message) == ("BAD_TICKET", True), message
        assert text[4:20] not in message


async def test_a_missing_file_is_named_and_none_is_loaded_before_it_is_needed(page, site):
    await run(page, "await import('/broker.js')")
    assert await page.evaluate("performance.getEntriesByType('resource').map(one => one.name)") == [f"{site}/broker.js"]
    for options, file in (({}, "iroh_wasm.js"), ({"iroh": "/lib/iroh.js"}, "lib/iroh.js")):
        code, message = await run(page, CONNECT, {"ticket": TICKET.encode(), "options": options})
        assert code == "NO_MODULE"
        assert f"{site}/{file}" in message
        assert "make wasm" in message
