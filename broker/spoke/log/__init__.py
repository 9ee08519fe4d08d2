"""A spoke's subscriptions to the hub's log (``carrier="log"``)."""
