"""Subscriptions with a name, as machines without IO: the hub remembers what was handled, members share the rest.

messages     what hub and member say to each other
progress     what a name has settled in each topic, and what it reads next
dealing      the hub's side: who gets which event, tries, dead letters
name         the two together, as they are stored
member       the spoke's side: what may begin, what is to be reported
"""
