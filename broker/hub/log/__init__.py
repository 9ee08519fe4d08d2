"""Serves subscriptions to the log (``carrier="log"``). hub/history/losses.py issues their resume tokens.

service   the component: messages, access, and the steps of each reader
starts    turns a subscription's ``since`` into a place in the log
reader    one subscription's position, and the batches that it is sent
"""
