"""The command ``broker``, with a hub whose installers hardly wait after its start. Short storms would only idle."""

import sys

from broker.cli import main
from broker.hub import files

if __name__ == "__main__":
    files.WITNESS_WAIT = 1.0
    sys.exit(main())
