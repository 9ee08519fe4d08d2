"""The cost of finding the subscribers that flap."""

from unittest.mock import MagicMock

from broker.protocol.reports.coverage import CoverageTable


def test_an_update_does_not_visit_the_devices_of_an_earlier_outage():
    table, known = CoverageTable(None), MagicMock()
    known.__contains__.return_value = True
    for number in range(100):
        table.on_lost(str(number), 0.0)
    table.update_flapping(known, 1.0)
    known.reset_mock()
    for now in 2.0, 4.0:
        table.on_lost("7", now)
    table.update_flapping(known, 5.0)
    assert table.changed == {"7"}
    assert known.__contains__.call_count <= 2
