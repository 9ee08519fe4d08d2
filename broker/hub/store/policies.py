"""Determines the retention policies and store limits that apply: those in the config, and those that were removed from
it since the last start.

A hub that is started without its config must not delete what that config retained. So the store records the settings,
and a missing one stays in force until the config replaces it; a rule is replaced only by one that is at least as
specific. retention.py does the deleting.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

import orjson

from broker.config import HubConfig, RetentionConfig
from broker.hub.store import StoreState
from broker.protocol.topics.retention import RetentionPolicy, any_protected, matching_rule
from broker.protocol.wire import DEAD_LETTER_PREFIX, PRESENCE_PREFIX

__all__ = ["SETTINGS_RECORD", "Policies", "StoreLimits", "describe_rules"]

log = logging.getLogger("broker.hub")

SETTINGS_RECORD: Final = ("retention", "settings")
"""Kind and key of the stored record that holds the retention settings of the last start."""

Rules = Mapping[str, RetentionPolicy | None]


class StoreLimits(NamedTuple):
    """The size limits of the hub's store, from the settings ``store.bytes``, ``store.free_bytes`` and
    ``topics.max_topics``. The field names are stored as keys."""

    bytes: int
    free_bytes: int
    most_topics: int


class Policies:
    """Decides which retention policy applies to each topic. ``persistent`` says whether the store outlives
    the process."""

    def __init__(self, config: HubConfig, state: StoreState, *, persistent: bool) -> None:
        self._default = RetentionPolicy() if persistent else RetentionPolicy(bytes=config.topics.ring_bytes)
        self._configured = _configured_rules(config)
        self._rules = self._configured
        """The retention rules in force, by topic pattern: the configured ones, and those removed from the config that
        still apply."""
        self.shortened: Iterable[str] = ()
        """The stored topics whose retention policy is, or may be, stricter than at the hub's last start."""
        last = orjson.loads(state.records.get(SETTINGS_RECORD, b"{}"))
        self.limits = _limits(config, last)
        if "keep" in last:
            self._compare(_recorded_rules(last), state.topics)
        else:
            self.shortened = list(state.topics)  # the last start has left no rules to compare with
        self.stored_patterns = {pattern: one is not None for pattern, one in self._rules.items()}
        """For the pattern of each retention rule in force, whether the matching topics are stored."""
        self._protected_patterns = {pattern: bool(one and one.until_acked) for pattern, one in self._rules.items()}
        self.has_protection = any(self._protected_patterns.values())
        """Whether some rule in force has ``until_acked``."""
        for line in describe_rules(config):
            log.info("%s", line)

    def record(self) -> dict[str, Any]:
        """Return the retention rules and store limits in force, as JSON to store for comparison at the hub's next
        start."""
        keep = {pattern: one and list(one[:-1]) for pattern, one in self._rules.items()}
        spares = sorted(pattern for pattern, one in self._rules.items() if one and one.spares)
        return {"keep": keep, "spares": spares, **self.limits._asdict()}

    def warn_if_different(self, record: Mapping[str, Any]) -> None:
        """Warn about each setting that differs in the `record` of another hub on the same log."""
        own = self.record()
        rules = dict.fromkeys(("keep", "spares"), "topics.retention")
        keys = rules | {"bytes": "store.bytes", "most_topics": "topics.max_topics"}
        if different := {key: None for field, key in keys.items() if record.get(field, own[field]) != own[field]}:
            log.warning(
                "another hub on this Redis has started with a different %s. The group coordinator deletes events by "
                "its own config, so give all hubs the same",
                " and ".join(different),
            )

    def has_rule(self, topic: str) -> bool:
        """Return whether a topic has an explicit retention policy, from a rule or as one of the hub's own topics,
        rather than the default one."""
        return topic.startswith("hub.") or _effective_rule(self._rules, topic) is not None

    def has_own_rule(self, topic: str) -> bool:
        """Return whether a topic's retention policy comes from a rule other than the catch-all ``">"``."""
        return _effective_rule(self._rules, topic) not in (None, ">")

    def protects(self, pattern: str) -> bool:
        """Return whether a rule with ``until_acked`` may apply to some topic that matches a pattern."""
        return self.has_protection and any_protected(self._protected_patterns, pattern)

    def policy_for(self, topic: str) -> RetentionPolicy | None:
        """Return a topic's retention policy, or None if a rule says not to store it. The hub's own topics are always
        stored."""
        rule = _effective_rule(self._rules, topic)
        if rule is None or rule in self._configured:
            return self._policy(self._configured, rule, topic)
        configured = self._policy(self._configured, _effective_rule(self._configured, topic), topic)
        return _loosest(*filter(None, (self._rules[rule], configured)))

    def describe(self, topic: str) -> str:
        """Return a sentence that names the retention rule of a stored topic."""
        policy = _describe(self.policy_for(topic))
        if (rule := _effective_rule(self._rules, topic)) is None:
            return f"{topic} has no rule in topics.retention, so it has the default {policy}"
        return f'{topic} has the rule "{rule}" = {policy} in topics.retention'

    def _policy(self, rules: Rules, rule: str | None, topic: str) -> RetentionPolicy | None:
        if rule is not None:
            return rules[rule]
        if topic.startswith(DEAD_LETTER_PREFIX):  # a dead letter must outlast its source, which may be any topic
            return _loosest(RetentionPolicy(), *filter(None, self._rules.values()))._replace(spares=False)
        if topic.startswith(PRESENCE_PREFIX):
            return RetentionPolicy(age=0, events=1, spares=False)
        return RetentionPolicy(spares=False) if topic.startswith("hub.") else self._default

    def _compare(self, last: Rules, topics: Iterable[str]) -> None:
        """Compare the configured retention rules with the ``last`` start's, and warn about stored topics that would now
        lose events. A rule that was merely removed from the config stays in force."""
        configured = self._configured
        if last == configured:
            self._rules = dict(configured)
            self.shortened = []
            return
        missing = Counter[str]()
        changed = Counter[str]()
        shortened = []
        both = {**last, **configured}
        for topic in topics:
            old_rule, new_rule = (_effective_rule(rules, topic) for rules in (last, configured))
            old, new = self._policy(last, old_rule, topic), self._policy(configured, new_rule, topic)
            if old is None or (new is not None and _loosest(old, new) == new):
                continue
            if old_rule is not None and old_rule not in configured and _effective_rule(both, topic) == old_rule:
                missing[old_rule] += 1
            elif new_rule is not None:
                changed[new_rule] += 1
                shortened.append(topic)
        self._rules = {**{rule: last[rule] for rule in missing}, **configured}
        self.shortened = shortened
        for rule, count in missing.items():
            log.warning(
                'topics.retention no longer has the rule "%s" = %s. It stays in force, so that its %d stored topic(s) '
                'will lose no events. Restore the rule, or set "%s" = true for the default retention',
                *(rule, _describe(last[rule]), count, rule),
            )
        for rule, count in changed.items():
            log.warning(
                'the rule "%s" = %s of topics.retention shortens the retention of %d stored topic(s)',
                *(rule, _describe(configured[rule]), count),
            )


def describe_rules(config: HubConfig) -> list[str]:
    """Return a line for each retention rule of a config, with all its values, including those left to the defaults."""
    return [f'retention of "{pattern}": {_describe(policy)}' for pattern, policy in _configured_rules(config).items()]


def _configured_rules(config: HubConfig) -> Rules:
    return {pattern: _policy_of(pattern, one) if one else None for pattern, one in config.topics.retention.items()}


def _policy_of(pattern: str, rule: RetentionConfig) -> RetentionPolicy:
    """Return a rule's policy. It spares nothing if it sets an age, or if it is for the hub's own topics."""
    deletes_last = pattern.startswith("hub.") or ("age" in rule.model_fields_set and rule.age > 0)
    return RetentionPolicy(**dict(rule), spares=not deletes_last)


def _recorded_rules(record: Mapping[str, Any]) -> Rules:
    """Return the rules of a `Policies.record`."""
    spares = record.get("spares", ())
    return {
        pattern: one and RetentionPolicy(*one)._replace(spares=pattern in spares)
        for pattern, one in record["keep"].items()
    }


def _effective_rule(rules: Rules, topic: str) -> str | None:
    """Return the pattern of the retention rule that applies to a topic, or None. The hub's own topics need a rule that
    names and stores them."""
    rule = matching_rule(rules, topic) if rules else None
    return None if rule and topic.startswith("hub.") and not (rule.startswith("hub.") and rules[rule]) else rule


def _limits(config: HubConfig, last: Mapping[str, Any]) -> StoreLimits:
    """Return the store's size limits from the config. A limit that the config does not set is no stricter than at the
    ``last`` start, so that no events are deleted by accident."""
    values = []
    limits = (("store", "bytes", max), ("store", "free_bytes", min), ("topics", "max_topics", max))
    for (section, key, looser), stored_key in zip(limits, StoreLimits._fields, strict=True):
        table = getattr(config, section)
        value = default = getattr(table, key)
        if key not in table.model_fields_set and (value := looser(default, last.get(stored_key, default))) != default:
            log.warning(
                "%s.%s is no longer set. It stays at %d, because the default of %d could delete events. Set it to "
                "either value",
                *(section, key, value, default),
            )
        values.append(value)
    return StoreLimits(*values)


def _loosest(*policies: RetentionPolicy) -> RetentionPolicy:
    """Return the strictest retention policy that keeps every event that any of the given policies keeps."""
    *limits, until_acked, spares = zip(*policies, strict=True)
    loosest = (max(bounds) if all(bounds) else 0 for bounds in limits)
    return RetentionPolicy._make([*loosest, any(until_acked), any(spares)])


def _describe(policy: RetentionPolicy | None) -> str:
    if policy is None:
        return "false"
    protection = ", until_acked = true" if policy.until_acked else ""
    exception = " except for the last value and newest files" if policy.spares and policy.age else ""
    return f"{{age = {policy.age:.15g}{exception}, bytes = {policy.bytes}, events = {policy.events}{protection}}}"
