"""The fast metric encoder produces the same samples as prometheus_client, with an exemplar for each bucket."""

from __future__ import annotations

import re
from collections.abc import Iterable

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import GaugeHistogramMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.openmetrics.exposition import generate_latest as openmetrics_latest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_text
from prometheus_client.registry import Collector

from broker.hub.metrics.metrics import HubMetrics
from broker.monitoring.device_series import device_text
from broker.monitoring.exposition import MAX_TRACE_ID, CounterTable, HistogramTable, TracedHistogram, encode

BOUNDS = (0.001, 0.1, 1.0)
EXEMPLAR = re.compile(rb'# \{trace_id="(?:[^"\\]|\\.)*"\} \S+')


class Families(Collector):
    def __init__(self, *families: Metric) -> None:
        self.families = families

    def collect(self) -> Iterable[Metric]:
        return self.families


def registry(*families: Metric) -> CollectorRegistry:
    made = CollectorRegistry(auto_describe=False)
    made.register(Families(*families))
    return made


def page(source: CollectorRegistry, *, openmetrics: bool) -> bytes:
    return encode(source, "application/openmetrics-text" if openmetrics else "").body


def timed(*calls: tuple[float, str]) -> TracedHistogram:
    histogram = TracedHistogram(BOUNDS)
    for value, trace in calls:
        histogram.add(value, trace)
    return histogram


def parsed(text: bytes, *, openmetrics: bool) -> list[Metric]:
    """Parse a scrape into metric families, sorted by name and with sorted samples."""
    found = parse_openmetrics(text.decode()) if openmetrics else parse_text(text.decode())  # type: ignore[no-untyped-call]
    families = sorted(found, key=lambda family: family.name)
    for family in families:
        family.samples.sort(key=lambda sample: (sample.name, sorted(sample.labels.items())))
    return families


@pytest.mark.parametrize("openmetrics", [False, True])
@given(names=st.lists(st.text(max_size=5), unique=True, max_size=3), traces=st.lists(st.text(max_size=5), max_size=4))
@example(names=["n"], traces=['"', 'a"b', "\\"])
def test_tables_read_as_what_the_library_writes(names: list[str], traces: list[str], openmetrics: bool) -> None:
    # Labels never contain surrogates, which JSON excludes. Neither writer has an escape for a carriage return.
    names, traces = (
        [text.encode("utf-8", "replace").decode().replace("\r", "") for text in all_] for all_ in (names, traces)
    )
    rows = [((name, "stream"), number**20) for number, name in enumerate(dict.fromkeys(names))]

    def written(traces: list[str]) -> tuple[bytes, bytes]:
        calls = timed(*((10.0**-number, trace) for number, trace in enumerate(traces)))
        ours = registry(
            CounterTable("t_events", "Events.", ("topic", "carrier"), rows),
            HistogramTable("t_seconds", "Seconds.", "operation", [(name, calls) for name in dict.fromkeys(names)]),
        )
        library = openmetrics_latest(ours) if openmetrics else generate_latest(ours)  # type: ignore[no-untyped-call]
        return page(ours, openmetrics=openmetrics), library

    mine, library = written(traces)
    assert sorted(EXEMPLAR.findall(mine)) == sorted(EXEMPLAR.findall(library))
    # The library's parser rejects quotes in exemplars, even those from its own writer.
    mine, library = written([trace.replace('"', "'") for trace in traces])
    assert parsed(mine, openmetrics=openmetrics) == parsed(library, openmetrics=openmetrics)


def test_all_of_a_hub_reads_as_what_the_library_writes() -> None:
    metrics = HubMetrics("1.2")
    metrics.topic("orders").published += 7
    metrics.call_ended("stock.get", "OK", 0.0003, "r-1")
    metrics.record_loop_lag(0.02)
    stop = CollectorRegistry(auto_describe=False)
    stop.register(Families(*metrics.collect()))
    for openmetrics in (False, True):
        library = openmetrics_latest(stop) if openmetrics else generate_latest(stop)  # type: ignore[no-untyped-call]
        mine = page(stop, openmetrics=openmetrics)
        assert parsed(mine, openmetrics=openmetrics) == parsed(library, openmetrics=openmetrics)


def test_an_exemplar_is_the_last_of_its_bucket_and_only_in_openmetrics() -> None:
    table = HistogramTable(
        "t_seconds", "Seconds.", "operation", [("get", timed((0.0005, "a-1"), (0.05, "a-2"), (0.07, "a-3")))]
    )
    text = page(registry(table), openmetrics=True).decode()
    assert 't_seconds_bucket{le="0.001",operation="get"} 1.0 # {trace_id="a-1"} 0.0005\n' in text
    assert 't_seconds_bucket{le="0.1",operation="get"} 3.0 # {trace_id="a-3"} 0.07\n' in text
    assert 't_seconds_bucket{le="1.0",operation="get"} 3.0\n' in text
    (family,) = parsed(text.encode(), openmetrics=True)
    exemplars = {sample.labels["le"]: sample.exemplar for sample in family.samples if sample.exemplar}
    assert {edge: (exemplar.labels, exemplar.value) for edge, exemplar in exemplars.items()} == {
        "0.001": ({"trace_id": "a-1"}, 0.0005),
        "0.1": ({"trace_id": "a-3"}, 0.07),
    }
    assert "#" not in page(registry(table), openmetrics=False).decode().partition("histogram\n")[2]


def test_an_id_that_is_too_long_for_openmetrics_is_left_out() -> None:
    rows = [("fits", timed((0.5, "x" * MAX_TRACE_ID))), ("not", timed((0.5, "y" * (MAX_TRACE_ID + 1))))]
    text = page(registry(HistogramTable("t_seconds", "Seconds.", "operation", rows)), openmetrics=True).decode()
    assert text.count(" # {") == 1
    assert "y" * 10 not in text
    parsed(text.encode(), openmetrics=True)  # the library refuses a longer one


def test_small_families_go_through_the_library() -> None:
    family = GaugeHistogramMetricFamily("t_rtt", "RTT.", labels=("path",))
    family.add_metric(("direct",), [("0.1", 1.0), ("+Inf", 3.0)], 2.5)
    assert 't_rtt_bucket{le="+Inf",path="direct"} 3.0' in page(registry(family), openmetrics=False).decode()
    assert 't_rtt_gcount{path="direct"} 3.0' in page(registry(family), openmetrics=True).decode()


OPENMETRICS_1 = "application/openmetrics-text; version=1.0.0"
ESCAPED = 'till_paper{roll_size="a.b"} 40.0'
QUOTED = '{"till.paper","roll.size"="a.b"} 40.0'


@pytest.mark.parametrize(
    ("accept", "content_type", "line"),
    [
        ("", "text/plain; version=0.0.4; charset=utf-8", ESCAPED),
        ("*/*", "text/plain; version=0.0.4; charset=utf-8", ESCAPED),
        (f"{OPENMETRICS_1},text/plain;q=0.5", f"{OPENMETRICS_1}; charset=utf-8; escaping=underscores", ESCAPED),
        (f"{OPENMETRICS_1};escaping=allow-utf-8", f"{OPENMETRICS_1}; charset=utf-8; escaping=allow-utf-8", QUOTED),
        (f"{OPENMETRICS_1};escaping=dots", f"{OPENMETRICS_1}; charset=utf-8; escaping=underscores", ESCAPED),
        (
            "text/plain;version=1.0.0;escaping=allow-utf-8",
            "text/plain; version=1.0.0; charset=utf-8; escaping=allow-utf-8",
            QUOTED,
        ),
    ],
)
def test_names_are_escaped_unless_the_scraper_accepts_utf_8(accept: str, content_type: str, line: str) -> None:
    paper = GaugeMetricFamily("till.paper", "Paper.", labels=["roll.size"])
    paper.add_metric(["a.b"], 40)
    scrape = encode(registry(paper, CounterTable("t_events", "Events.", (), [((), 1)])), accept)
    lines = scrape.body.decode().splitlines()
    assert scrape.content_type == content_type
    assert {line, "t_events_total 1.0"} <= set(lines)
    assert ("# EOF" in lines, "# TYPE t_events counter" in lines) == (accept.startswith(OPENMETRICS_1),) * 2


def test_a_device_escapes_the_names_that_it_sends_through_its_hub() -> None:
    assert b"\ntill_paper 40.0\n" in device_text([registry(GaugeMetricFamily("till.paper", "Paper.", 40))], ())
