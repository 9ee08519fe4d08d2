"""Access to spoke and hub internals for the consumer group tests."""


def drop_connection(spoke):
    """End a spoke's connection to a killed hub now; its idle timeout would take seconds."""
    spoke._link.disconnect("the hub was killed")


def payload_bytes(hub, group):
    """Return the bytes of the payloads that a group's dispatcher holds."""
    return sum(len(event.frame) for event in hub.router.groups.get(group).dispatcher._open.values())
