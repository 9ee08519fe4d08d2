"""Which origins ``web.origins`` allows, and how the hub explains a refusal."""

import aiohttp
import pytest

from broker import HubConfig
from broker.errors import ConfigError
from broker.hub.log_limit import MAX_LINES
from tests.transport.websocket.rig import a_web_hub, dial, log_in, receive, signed, status

ORIGINS = ["Tauri://localhost/", "moz-extension://*", "http://localhost:*", "https://pr-*.Example.org:443"]


async def diagnosis(hub, **headers):
    async with aiohttp.ClientSession() as session, session.post(f"http{hub.url[2:]}", headers=headers) as response:
        assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (200, "*")
        return await response.json()


async def test_apps_and_patterns_are_allowed_and_nothing_like_them():
    allowed = ["tauri://localhost", "moz-extension://1f-2e", "http://localhost", "http://localhost:5173"]
    refused = ["tauri://localhost:1", "capacitor://localhost", "https://localhost:1", "http://localhost:1.other.test"]
    allowed += ["https://pr-7.example.org"]
    refused += [f"https://{host}" for host in ("pr-7.a.example.org", "pr-7.example.org:8", "pr-7-example.org")]
    async with a_web_hub(origins=ORIGINS) as hub:
        found = {origin: await status(hub, origin=origin) for origin in allowed + refused}
    assert found == dict.fromkeys(allowed, 101) | dict.fromkeys(refused, 403)


async def test_a_login_may_be_signed_for_a_host_of_a_pattern_but_not_for_that_of_an_app():
    async with a_web_hub(origins=ORIGINS) as hub:
        async with dial(hub) as client:
            assert await log_in(client, signed((await receive(client, "hub.challenge"))["nonce"], "pr-7.example.org"))
        async with dial(hub) as client:
            with pytest.raises(Exception, match=r"web\.origins do not name 'other'"):
                await log_in(client, signed((await receive(client, "hub.challenge"))["nonce"], "other"))


async def test_the_console_link_uses_the_first_origin_that_can_be_dialled():
    async with a_web_hub(origins=[*ORIGINS, "https://hub.example.org"], proxies=["127.0.0.1"]) as hub:
        assert hub.console_link().startswith("https://hub.example.org/#invite=")


@pytest.mark.parametrize(
    "origin",
    ["null", "https://*", "https://*.org", "https://a.*.example.org", "https://*.a.org/b", "app://a b", "file://"],
)
def test_an_entry_that_is_too_wide_or_no_origin_is_an_error(origin):
    with pytest.raises((ConfigError, ValueError), match="is not an origin"):
        HubConfig(web={"origins": [origin]})


async def test_a_page_learns_why_it_is_refused_but_nothing_about_the_hub():
    async with a_web_hub(origins=["https://secret.example.org"], connections_per_address=1) as hub:
        answers = [
            await diagnosis(hub, Origin="https://new.example.org"),
            await diagnosis(hub, **{"X-Forwarded-For": "192.0.2.1"}),
            await diagnosis(hub),
        ]
        async with dial(hub) as client:
            await log_in(client)
            answers.append(await diagnosis(hub))
    assert [one["reason"] for one in answers] == ["origin", "no_tls", None, "limit"]
    assert "secret" not in str(answers)
    assert "127.0.0.1" not in str(answers)


async def test_the_log_of_refusals_is_limited_and_never_suggests_a_pattern(caplog):
    async with a_web_hub() as hub:
        for origin in ["https://*.a.test", "null", *(f"https://{n // 2}.test" for n in range(4 * MAX_LINES))]:
            assert await status(hub, origin=origin) == 403
    lines = [one for one in caplog.messages if one.startswith("refused")]
    assert len(lines) == MAX_LINES + 1
    assert "*" not in "".join(lines)
    assert 'add "https://0.test" to web.origins' in lines[1]
