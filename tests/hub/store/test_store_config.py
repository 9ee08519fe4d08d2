"""The config tables ``[store]`` and ``[topics.retention]``."""

import pytest

from broker.config import RetentionConfig, load_config
from broker.errors import ConfigError


def load(tmp_path, text):
    (tmp_path / "hub.toml").write_text(text)
    return load_config(tmp_path / "hub.toml", env={})


def test_a_rule_is_a_table_or_a_switch(tmp_path):
    rules = load(tmp_path, '[topics.retention]\n">" = false\n"a.*" = true\nb = {age = 0, events = 1}').topics.retention
    assert rules == {">": None, "a.*": RetentionConfig(), "b": RetentionConfig(age=0, events=1)}


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ('[topics.retention]\n"a.>" = {event = 1}', r"did you mean topics.retention.a.>.events"),
        ('[topics.retention]\na = {age = "a week"}', "topics.retention.a.age"),
        ("[topics.retention]\na = 0", "topics.retention.a"),
        ('[topics.retention]\n">.a" = false', "last token"),
        ("[store]\nbytes = 10", "store.bytes"),
        ('[store]\nengine = "sqlite"', "needs a data directory"),
        ('[store]\nengine = "rdis://:hush@localhost"', "must be sqlite, memory or a Redis URL: invalid Redis URL"),
        ('[store]\nengine = "postgres"', "must be sqlite, memory or a Redis URL, such as"),
        ('[topics.retention]\n"a.>" = {days = 3}', "unknown key; the valid keys are .*age"),
    ],
)
def test_a_config_error_names_the_mistake(tmp_path, text, says):
    with pytest.raises(ConfigError, match=says) as caught:
        load(tmp_path, text)
    assert "hush" not in str(caught.value)
