"""Redis URLs: the accepted forms, and that no message contains their password."""

import sys
import tomllib

import pytest

from broker.config import ENVIRONMENT_PREFIX, HubConfig, load
from broker.errors import UsageError
from broker.redis import Server, redact_url


@pytest.mark.parametrize(
    ("url", "public"),
    [
        ("redis://cache", "redis://cache"),
        (" rediss://me:sesame@cache:6380/2\r\n", "rediss://cache:6380/2"),
        ("redis://:se@same@[::1]:1/", "redis://[::1]:1/"),
        ("unix:///run/r.sock?password=sesame&db=1", "unix:///run/r.sock?db=1"),
        ("redis+sentinel://:sesame@a,b:1/main/3?sentinel_password=sesame", "redis+sentinel://a,b:1/main/3"),
    ],
)
def test_a_url_is_shown_without_its_login(url, public):
    assert redact_url(url) == public
    assert Server(url).name == f"Redis at {public}"


@pytest.mark.parametrize(
    "url",
    [
        "sesame", "http://:sesame@cache", "redis://me:sesame", "redis://me:1/sesame@cache", "redis://:sesame#1@cache",
        "redis://:sesame?@cache", "redis://cache?password=a@sesame", "redis://:sesame@cache/one", "redis://:sesame@",
        "redis://:sesame@cache:99999", "redis://cache?password=a&sesame=1", "redis+sentinel://:sesame@a",
    ],
)  # fmt: skip
def test_a_wrong_url_is_refused_and_not_repeated(url):
    with pytest.raises(UsageError) as caught:
        Server(url)
    assert "sesame" not in str(caught.value)


@pytest.mark.parametrize("line", ['store = "redis://:sesame@x"', 'store.engine = "redis://:sesame/@x"'])
def test_a_mistake_in_a_config_does_not_show_the_password(line, tmp_path):
    (tmp_path / "hub.toml").write_text(line)
    with pytest.raises(UsageError, match="store") as from_file:
        load(HubConfig, ENVIRONMENT_PREFIX, tmp_path / "hub.toml")
    with pytest.raises(ValueError, match="store") as from_program:
        HubConfig(**tomllib.loads(line))
    assert "sesame" not in f"{from_file.value} {from_program.value}"


def test_without_the_extra_it_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "redis.asyncio", None)
    with pytest.raises(UsageError, match=r"iroh-broker\[redis\]"):
        Server("redis://cache")
