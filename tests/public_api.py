"""What `make lint` compares with an older commit, by `griffe check`: all that these modules export, and what that has.

The other modules are for the package itself.
"""

from __future__ import annotations

from typing import Any

import griffe

PUBLIC = {
    "broker",
    "broker.border",
    "broker.config",
    "broker.errors",
    "broker.events",
    "broker.keys",
    "broker.loop",
    "broker.protocol",
    "broker.protocol.codec",
    "broker.protocol.ticket",
    "broker.spoke",
    "broker.targets",
}
MAY_CHANGE = {
    "Subscription.announced": "the spoke tells it what there is; a program has nothing to tell",
    "Subscription.began": "a note of the spoke's",
    "Subscription.began_at": "a note of the spoke's",
    "Subscription.receive": "the spoke gives it events; a program takes them",
}


class PublicApi(griffe.Extension):
    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        if obj.is_module:
            obj.public = obj.path in PUBLIC
        elif ".".join(obj.path.split(".")[-2:]) in MAY_CHANGE:
            obj.public = False
