"""Topics that travel from spoke to spoke, as machines without IO.

carrier, line          which way a topic takes, and what the hub's line takes of it
overlay, membership    who is in a swarm: at the hub, at a spoke
pacing, holding        how far an author may be ahead, and what it gathers
progress               which members lag, and whether gossip helps
probe                  what streams would achieve instead
failures               how long a topic stays on streams after gossip has not helped
heartbeat              what is said so that silence is told from loss
references             events that a signed batch only names
"""
