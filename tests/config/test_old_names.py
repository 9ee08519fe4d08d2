"""Renamed config keys work under their old and their new names, everywhere and without warnings."""

from __future__ import annotations

import pytest
from pydantic import BaseModel, ValidationError

from broker import config as module
from broker.config import GroupsConfig, HubConfig, RetentionConfig, Table, TopicsConfig, describe_keys, load_config
from broker.config.table import old_names
from broker.errors import ConfigError

pytestmark = pytest.mark.filterwarnings("error")

RENAMED = [
    ("topics.patience", "topics.max_block", 7),
    ("topics.most_topics", "topics.max_topics", 7),
    ("names.most", "groups.max_groups", 7),
    ("names.tries", "groups.max_attempts", 7),
    ("names.silence", "groups.session_timeout", 7),
    ("names.delay", "groups.delay", 7),
    ("names.grace", "groups.grace", 7),
    ("names.max_attempts", "groups.max_attempts", 7),
    ("groups.tries", "groups.max_attempts", 7),
]


@pytest.fixture
def load(tmp_path):
    def load(text="", overrides=None, **env):
        (path := tmp_path / "hub.toml").write_text(text)
        return load_config(path, env, overrides)

    return load


def variable(key):
    return "BROKER_" + key.upper().replace(".", "_")


def read(config, key):
    table, name = key.split(".")
    return getattr(getattr(config, table), name)


@pytest.mark.parametrize(("old", "new", "value"), RENAMED)
def test_both_names_work_everywhere(load, old, new, value):
    expected = load(f"{new} = {value}")
    assert read(expected, old) == read(expected, new) == value
    for key in (old, new):
        table, name = key.split(".")
        default = getattr(HubConfig(), table)
        for config in (
            load(f"{key} = {value}"),
            load(**{variable(key): str(value)}),
            load(overrides={key: value}),
            HubConfig(**{table: type(default)(**{name: value})}),
            HubConfig.model_validate({table: {name: value}}),
            HubConfig().model_copy(update={table: default.model_copy(update={name: value})}),
        ):
            assert config == expected
            assert getattr(config, table).model_fields_set == {new.split(".")[1]}


def test_retention_works_under_both_names(load):
    rules = {"a.>": RetentionConfig(age=1), "b": None}
    for name in ("keep", "retention"):
        for topics in (
            load(f"[topics.{name}]\n'a.>' = {{age = 1}}\nb = false").topics,
            load(**{variable(f"topics.{name}"): '{"a.>": {"age": 1}, "b": false}'}).topics,
            TopicsConfig(**{name: rules}),
            TopicsConfig().model_copy(update={name: rules}),
        ):
            assert topics.keep == topics.retention == rules


@pytest.mark.parametrize(("old", "new", "value"), RENAMED)
def test_precedence_does_not_depend_on_the_name(load, old, new, value):
    for lower, higher in ((old, new), (new, old)):
        assert read(load(f"{lower} = 1", **{variable(higher): str(value)}), new) == value
        assert read(load(overrides={higher: value}, **{variable(lower): "1"}), new) == value
    assert read(load(**{variable(old): "1", variable(new): str(value)}), new) == value


def test_a_table_is_merged_from_both_names(load):
    config = load("[names]\ntries = 2", BROKER_GROUPS_DELAY="3", BROKER_NAMES_SILENCE="4")
    assert config.groups == GroupsConfig(max_attempts=2, delay=3, session_timeout=4)


@pytest.mark.parametrize(("old", "new", "value"), RENAMED)
def test_an_error_names_the_key_as_it_was_written(load, old, new, value):
    for key, other in ((old, new), (new, old)):
        with pytest.raises(ConfigError) as caught:
            load(f"\n{key} = -1")
        assert (caught.value.key, caught.value.line) == (key, 2)
        for text in ("-1", "x"):
            with pytest.raises(ConfigError, match=rf"\(from {variable(key)}\)") as caught:
                load(f"{other} = {value}", **{variable(key): text})
            assert caught.value.key == key


@pytest.mark.parametrize(
    ("text", "key", "message"),
    [
        ("[topics]\npatience = 1\nmax_block = 2", "topics.patience", "both are set; keep only max_block"),
        ("[names]\n[groups]", "names", "both are set; keep only groups"),
        ("[names]\ntrys = 1", "names.trys", "did you mean groups.max_attempts?"),
        ("[topics.keep]\n'a.>' = {ages = 1}", "topics.keep.a.>.ages", "did you mean topics.retention.a.>.age?"),
    ],
)
def test_mistakes_with_old_names_are_explained(load, text, key, message):
    with pytest.raises(ConfigError) as caught:
        load(text)
    assert caught.value.key == key
    assert message in str(caught.value)


def test_a_constructor_rejects_both_names_together():
    with pytest.raises(ValidationError, match=r"\ntries\n.*extra_forbidden"):
        GroupsConfig(tries=1, max_attempts=2)
    with pytest.raises(ValidationError, match=r"\nnames\n.*extra_forbidden"):
        HubConfig(**{**HubConfig().model_dump(), "groups": {}})
    with pytest.raises(ValidationError, match="most is the old name of max_groups") as caught:
        HubConfig.model_validate({"names": {"most": 1, "max_groups": 2, "delay": -1}})
    assert {one["loc"] for one in caught.value.errors()} == {("names", "most"), ("names", "delay")}


def test_a_json_dump_can_be_validated_strictly():
    assert HubConfig.model_validate_json(HubConfig().model_dump_json(), strict=True) == HubConfig()


def test_the_loader_gives_the_line_of_a_key_that_is_set_twice(load):
    with pytest.raises(ConfigError) as caught:
        load("[topics]\nmax_block = 2\npatience = 1")
    assert caught.value.line == 3


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({"names"}, {"groups"}),
        ({"topics": {"keep"}}, {"topics": {"retention"}}),
        ({"topics": {"keep": {"keep"}}}, {"topics": {"retention": {"keep"}}}),
        ({"names": {"tries": True}, "groups": {"most"}}, {"groups": {"max_attempts", "max_groups"}}),
        ({"names": True, "groups": {"most"}}, {"groups"}),
        ({"__all__": {"tries"}}, {"__all__": {"max_attempts"}}),
    ],
)
@pytest.mark.parametrize("option", ["include", "exclude"])
@pytest.mark.parametrize("method", ["model_dump", "model_dump_json"])
def test_a_dump_selects_keys_by_their_old_names(old, new, option, method):
    config = HubConfig(topics=TopicsConfig(retention={"keep": RetentionConfig(), "other": RetentionConfig()}))
    assert getattr(config, method)(**{option: old}) == getattr(BaseModel, method)(config, **{option: new})


def test_old_class_names_are_aliases():
    assert (module.KeepConfig, module.NamesConfig) == (RetentionConfig, GroupsConfig)


def test_every_old_name_can_be_read_as_an_attribute():
    for model in Table.__subclasses__():
        for old, new in old_names(model).items():
            assert getattr(table := model(), old) is getattr(table, new)


def test_only_new_names_are_listed():
    keys = {row.key for row in describe_keys()}
    assert keys.issuperset(new for _, new, _ in RENAMED)
    assert keys.isdisjoint(old for old, _, _ in RENAMED)


def test_a_dump_has_the_released_keys_and_can_be_edited_and_loaded():
    dump = HubConfig().model_dump()
    dump["names"]["tries"] += 1
    dump["topics"]["keep"] = {"a.>": False}
    config = HubConfig.model_validate(dump)
    assert config.groups.max_attempts == HubConfig().groups.max_attempts + 1
    assert list(config.topics.retention) == ["a.>"]
