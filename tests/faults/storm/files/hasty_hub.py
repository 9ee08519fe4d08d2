"""The command ``broker``, with a hub that trusts a later date at once, so that a storm's weeks do age its files.

The first argument is the seconds for which installers wait after its start.
"""

import sys

from broker.cli import main
from broker.hub import files
from broker.hub.store import downtime

if __name__ == "__main__":
    files.WITNESS_WAIT = float(sys.argv.pop(1))
    downtime.TRUSTED_AFTER = 0
    sys.exit(main())
