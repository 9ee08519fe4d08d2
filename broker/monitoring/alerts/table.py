"""The table of all alerts. Prometheus's rules, the runbook and the web console's checks come from it.

The rows are in three files by subject. After a change, run ``make dashboards`` to regenerate the committed files.
"""

from __future__ import annotations

from typing import Final

from broker.monitoring.alerts import processes, storage, traffic

__all__ = ["RULES"]

RULES: Final = (*processes.RULES, *traffic.RULES, *storage.RULES)
