"""For runs in which things go wrong on purpose, by the thousand."""

import logging
from contextlib import contextmanager


@contextmanager
def unlogged():
    level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        yield
    finally:
        logging.disable(level)
