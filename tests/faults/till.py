"""``till.py TICKET FIRST``: adds numbered sales to an outbox in its directory, and prints each once it is added."""

import os
import random
import sys
import time

from broker import Client, SpokeOptions, keys

MAX_SALES = 10_000

if __name__ == "__main__":
    first = int(sys.argv[2])
    options = SpokeOptions(backoff_first=0.05, backoff_most=0.2)
    outbox = Client(sys.argv[1], secret=keys.load_or_create("till.key"), options=options).outbox("outbox.db")
    for sale in range(first, first + MAX_SALES):
        outbox.add("sales.till", sale)
        os.write(sys.stdout.fileno(), b"%d\n" % sale)
        time.sleep(random.choice([0, 0, 0.03]))
