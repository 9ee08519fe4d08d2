"""Calls the console's operations, and reads the pages of a topic's history."""


def ask(peer, list, id="w", topic=None, **more):
    input = {"list": list, "topic": topic}
    peer.send("call.requested", {"requestId": id, "operationId": "hub.watch", "input": input, **more})


async def item(peer, id="w"):
    return (await peer.receive("call.responded", requestId=id))["output"]


async def pages(spoke, topic="t"):
    found = [await spoke.call("hub.events", {"topic": topic})]
    while found[-1]["next"] is not None:
        found.append(await spoke.call("hub.events", {"topic": topic, "before": found[-1]["next"]}))
    return found


def details(pages):
    return [row["event"] and row["event"]["detail"] for page in pages for row in page["rows"]]
