"""The pure parts of reading a hub's log of stored events (``carrier="log"``).

token          the resume token
incarnations   decides whether a token belongs to the history of a store
stamp          a spoke's evidence of how far a store had committed
messages       the control messages
progress       a subscriber's position, losses and credit
"""
