"""Topics in the hub.

messages       what spokes say about them
topics         the table: one channel a topic
fan_out        events go to those who keep up
readers        those who are behind, fed from the ring
reservations   for those whose connection broke
marks          what subscribers are told, so that they guess nothing
missing        topics whose events at other hubs do not reach this one
datagrams      events without a number
"""
