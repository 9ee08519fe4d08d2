"""``busy_till.py TICKET FIRST``: adds numbered events on three topics to an outbox, and then prints each."""

import os
import random
import sys
import time

from broker import Client, SpokeOptions, keys

MAX_EVENTS = 100_000
TOPICS = {"sales.till": 80, "stock.till": 19, "shift.till": 1}
"""The share of each topic. A rare one often begins during an outage."""

if __name__ == "__main__":
    first = int(sys.argv[2])
    rng = random.Random(first)
    options = SpokeOptions(backoff_first=0.05, backoff_most=0.2, bind="127.0.0.1:0")
    outbox = Client(sys.argv[1], secret=keys.load_or_create("till.key"), options=options).outbox("outbox.db")
    for number in range(first, first + MAX_EVENTS):
        [topic] = rng.choices(list(TOPICS), list(TOPICS.values()))
        outbox.add(topic, number, key="till")
        os.write(sys.stdout.fileno(), b"%d\n" % number)
        time.sleep(0.04)
