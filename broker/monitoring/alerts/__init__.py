"""The table of alerts, and everything that is generated from it.

table.py lists the alerts, each a `rule.Rule` whose condition is an expression of expression.py. targets.py has the
recording rules, and the conditions about processes that no longer answer. render.py writes the rule files and the
runbook. The web console evaluates the same table in hub/console/health.py.
"""
