"""Durations, sizes and paths as people write them: in a file, in variables, in Python and as flags."""

import json
from datetime import timedelta
from pathlib import Path

import pytest

from broker.cli.app import main
from broker.config import HubConfig, RetentionConfig, StoreConfig, describe_keys, load, load_config
from broker.errors import ConfigError
from broker.relay import RelayConfig


@pytest.fixture
def from_toml(tmp_path):
    def read(text):
        (tmp_path / "hub.toml").write_text(text)
        return load_config(tmp_path / "hub.toml", {})

    return read


@pytest.fixture
def home(tmp_path, monkeypatch):
    for name in ("home", "cwd"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "cwd")
    return tmp_path / "home"


@pytest.mark.parametrize(
    ("key", "written", "value"),
    [
        *(("age", *case) for case in [(7, 7), (0.5, 0.5), ("8", 8), ("7d", 604_800), ("500ms", 0.5), ("1h30m", 5_400)]),
        *(("age", *case) for case in [("1.5h", 5_400), ("2 weeks", 1_209_600), ("1H 30min", 5_400), ("0s", 0)]),
        *(("bytes", *case) for case in [(7, 7), (1e10, 10**10), ("1GiB", 2**30), ("512MB", 512 * 10**6)]),
        *(("bytes", *case) for case in [("1.5 KiB", 1_536), ("2gb", 2 * 10**9), ("3Mi", 3 * 2**20), ("1e3", 1_000)]),
    ],
)
def test_a_value_means_the_same_in_a_file_a_variable_and_python(from_toml, key, written, value):
    rules = [
        from_toml(f'[topics.retention]\n"a" = {{{key} = {json.dumps(written)}}}').topics.retention["a"],
        load_config(env={"BROKER_TOPICS_RETENTION": json.dumps({"a": {key: written}})}).topics.retention["a"],
        RetentionConfig(**{key: written}),
    ]
    assert [getattr(rule, key) for rule in rules] == [value] * 3
    assert {type(getattr(rule, key)) for rule in rules} == {float if key == "age" else int}


@pytest.mark.parametrize("model", [HubConfig, RelayConfig])
def test_every_duration_and_size_takes_a_unit(model):
    checked = 0
    for key, variable, default, description in describe_keys(model, "X_"):
        is_duration = "seconds" in description.lower()
        if type(default) in (int, float) and (is_duration or "bytes" in key):
            config = load(model, "X_", env={variable: f"{default * 1000:.0f}ms" if is_duration else f"{default}B"})
            assert config.model_dump() == model().model_dump(), key
            checked += 1
    assert checked


def test_rates_and_timedeltas():
    for text in ("12.5MB", "12.5MB/s", "100Mbit/s", "100 Mbps"):
        assert load_config(env={"BROKER_TOPICS_UPLINK_BYTES": text}).topics.uplink_bytes == 12_500_000
    assert HubConfig(drain_timeout=timedelta(minutes=1), store=StoreConfig(bytes="1GiB")).drain_timeout == 60
    assert load_config(env={}, overrides={"drain_timeout": timedelta(minutes=1)}).drain_timeout == 60


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('drain_timeout = "soon"', "hub.toml:1: drain_timeout: must be a number of seconds, or a duration such as"),
        ("drain_timeout = true", "must be a number of seconds"),
        ("drain_timeout = nan", "must be a number of seconds"),
        ('drain_timeout = "1GiB"', "must be a number of seconds"),
        ('drain_timeout = "1m30"', "must be a number of seconds"),
        ('drain_timeout = "1s1s"', "must be a number of seconds"),
        ('drain_timeout = "1M"', "minutes or months"),
        ('drain_timeout = "2h"', "less than or equal to 3600 seconds, not 7200"),
        ("drain_timeout =\u00a030", "invisible character U+00A0"),
        ("drain_timeout = 30s", 'needs quotes: "30s"'),
        ('[store]\nbytes = "512m"', "write 512MB for bytes in powers of 1000, or 512MiB"),
        ('[store]\nbytes = "1,5GB"', "must be a whole number of bytes"),
        ("[store]\nbytes = 1.5", "must be a whole number of bytes"),
        ("[store]\nbytes = 10", "1048576 bytes, not 10"),
        ("[store]\nbytes = 99999999999999999999", "hub.toml:2: store.bytes: input should be less than or equal to"),
        ('[topics.retention]\n"a" = {age = -1}', "0 seconds, not -1"),
        ("[topics.retention]\norders.created = true", 'write "orders.created"'),
        ("[topics.retention]\norders.created.eu = {age = 5}", 'write "orders.created.eu"'),
        ('[topics.carriers]\norders.created = "stream"', 'write "orders.created"'),
        ("[topics.retention]\norders = {agee = 5}", "did you mean topics.retention.orders.age?"),
    ],
)
def test_an_error_says_what_to_write(from_toml, text, message):
    with pytest.raises(ConfigError) as error:
        from_toml(text)
    assert message in str(error.value)


def test_the_log_level_may_be_in_upper_case_and_a_lone_star_gets_a_hint(from_toml, caplog):
    assert from_toml('log_level = "INFO"\n[topics.retention]\n"*" = true\n">" = false').log_level == "info"
    assert not caplog.text
    from_toml('[topics.retention]\n"*" = true')
    assert 'write ">"' in caplog.text


def test_every_path_may_start_with_a_tilde(home):
    (home / "relay").write_text("https://relay.example.org")
    (home / "hub.toml").write_text('data = "~/a"\nrelays = ["@~/relay"]\ndial = ["@~/b"]\njoin = "@~/c"')
    names = ("KEY", "RELAY_CA", "TICKET_FILE", "WEB_CERT", "WEB_KEY")
    config = load_config(Path("~/hub.toml"), {f"BROKER_{name}": "~/a" for name in names})
    assert {config.data, config.key, config.relay_ca, config.ticket_file, config.web.cert, config.web.key} == {
        home / "a"
    }
    assert (config.relays, config.dial, config.join) == (("https://relay.example.org",), (f"@{home}/b",), f"@{home}/c")
    relay = RelayConfig(data="~/a", tls_cert="~/a", tls_key="~/a", allow_file="~/a")
    assert {relay.data, relay.tls_cert, relay.tls_key, relay.allow_file} == {home / "a"}
    assert main(["key", "new", "~/me.key"]) == 0
    assert (home / "me.key").exists()


@pytest.mark.parametrize("path", ["$HOME/hub", "/srv/${NAME}", "~nobody-here/hub", "~/hub", "/srv/a~b$"])
def test_a_path_that_only_a_shell_would_expand_gets_a_warning(path, caplog):
    load_config(env={"BROKER_DATA": path})
    assert caplog.text.count("is taken literally") == (path not in ("~/hub", "/srv/a~b$"))


def test_an_ambiguous_rate_is_offered_in_bits():
    with pytest.raises(ConfigError, match="write 100Mbit/s for bits, 100MB for bytes"):
        load_config(env={"BROKER_TOPICS_UPLINK_BYTES": "100Mb/s"})


def test_only_an_empty_path_counts_as_unset(home):
    (home / "hub.toml").write_text('open = true\ndata = "/srv/hub"')
    config = load_config(home / "hub.toml", {"BROKER_DATA": "", "BROKER_KEY": "", "BROKER_OPEN": ""})
    assert (config.data, config.key, config.open) == (Path("/srv/hub"), None, False)


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize("written", ["~/hub", ""])
def test_data_that_an_earlier_release_put_in_the_working_directory_stays_in_use(written, caplog):
    Path(written).mkdir(parents=True, exist_ok=True)
    Path(written, "hub.key").touch()
    assert load_config(env={"BROKER_DATA": written}).data.samefile(Path(written))
    assert str(Path.cwd()) in caplog.text


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["hub", "--drain-timeout", "2h"], "3600 seconds, not 7200"),
        (["relay", "--drain-timeout", "soon"], "must be a number of seconds"),
        (["ls", "x", "--connect-timeout", "50ms"], "0.05"),
    ],
)
def test_flags_take_durations(arguments, message, capsys):
    assert main(arguments) == 2
    assert message in capsys.readouterr().err


def test_check_warns_of_mistyped_variables_only(tmp_path, monkeypatch, capsys):
    meant = {
        "BROKER_MAX_FRAME_BYTES": "BROKER_LIMITS_MAX_FRAME_BYTES",
        "broker_open": "BROKER_OPEN",
        "BROKER_TIKCET": "BROKER_TICKET",
    }
    fine = (
        "TICKET",
        "URL",
        "SUB_GROUP",
        "STORE_COPY",
        "RELAY_OPEN",
        "SERVICE_HOST",
        "PORT_4433_UDP",
        "CONNECT_TIMEOUT",
    )
    for name in (*meant, *(f"BROKER_{name}" for name in fine)):
        monkeypatch.setenv(name, "1")
    (tmp_path / "hub.toml").touch()
    assert main(["check", str(tmp_path / "hub.toml")]) == 0
    warnings = [line.partition("broker.config: ")[2].split() for line in capsys.readouterr().err.splitlines()]
    assert {words[0]: words[-1].rstrip("?") for words in warnings} == meant


@pytest.mark.parametrize(
    ("text", "flags"),
    [('[web]\ncert = "gone.pem"\nkey = "k"', []), ('tls_cert = "gone.pem"\ntls_key = "k"', ["--relay"])],
)
def test_check_loads_the_certificate(tmp_path, capsys, text, flags):
    (tmp_path / "config.toml").write_text(text)
    assert main(["check", str(tmp_path / "config.toml"), *flags]) == 2
    assert "gone.pem" in capsys.readouterr().err
