"""Entry point for ``python -m broker``, which is the same as the command ``broker``."""

import sys

from broker.cli import main

if __name__ == "__main__":
    sys.exit(main())
