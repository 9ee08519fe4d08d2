"""Access to spoke internals for the consumer group tests."""


def drop_connection(spoke):
    """End a spoke's connection to a killed hub now; its idle timeout would take seconds."""
    spoke._link.disconnect("the hub was killed")
