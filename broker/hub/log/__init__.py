"""Serves subscriptions to the log (``carrier="log"``). hub/store/log_history.py issues their resume tokens.

service   the component: messages, access, and taking turns on a connection
starts    turns a subscription's ``since`` into a place in the log
reader    one subscription's position, and the batches that it is sent
"""
