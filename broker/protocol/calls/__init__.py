"""Calls, as machines without IO: one asks, the hub's table chooses who answers, and each ends in exactly one way.

caller       who asks
table        the hub: which calls are open
choosing     the hub: who offers what, and who is asked
answering    who answers
outcomes     calls over direct connections that are asked again: each runs once
"""
