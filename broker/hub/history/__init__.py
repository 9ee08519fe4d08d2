"""The hub's past events, as subscriptions, log readers and consumer groups see them.

losses   the record of all that has hidden events from readers
"""
