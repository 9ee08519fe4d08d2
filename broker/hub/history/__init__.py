"""The hub's past events, as subscriptions, log readers and consumer groups see them.

losses   the record of all that has hidden events from readers
seek     finds in the store where a reader starts
cursor   sorts the rows of a read into events and losses
reads    lets the store reads of a connection take turns
"""
