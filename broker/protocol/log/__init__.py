"""The pure parts of reading a hub's log of stored events (``carrier="log"``).

token          the resume token
incarnations   decides whether a token belongs to the history of a store
messages       the control messages
progress       a subscriber's position, losses and credit
"""
