"""The evaluation of the console's alerts does not hold up the event loop."""

from broker.hub.console import watch
from broker.hub.console.health import READING_INTERVAL, Health
from tests.counting import functions_in
from tests.hub.stepped import stepped_hub
from tests.rig import a_hub


async def test_alerts_visit_no_topic():
    async with a_hub(metrics={"topic_labels": 2}) as hub:

        def work(topics):
            for number in range(topics):
                hub.router.topics.get_or_open(f"t.{number}")
            health = Health(hub.router.metrics.registry.collect, lambda: None)
            health.evaluate(0, 0)
            return functions_in(lambda: health.evaluate(10, 10))

        few = work(10)
        assert work(310) < few + 100  # the process's own metrics vary by a few calls


def test_alerts_are_evaluated_in_several_turns(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "TURN_SECONDS", 0)
    with stepped_hub(tmp_path / "topics.db") as hub:
        hub.router.watch.start()
        hub.advance(0)
        hub.clock.now += READING_INTERVAL
        turns = [functions_in(hub.clock.advance) for _ in range(200)]
        assert max(turns) < sum(turns) / 2
        assert turns[-1] == 0
