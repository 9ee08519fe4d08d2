"""Disables logging for tests that cause thousands of errors on purpose."""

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
