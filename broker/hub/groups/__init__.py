"""The hub's side of consumer groups, presence and wills.

handler             checks access to consumer groups, and offers the hub's operations on them
coordinator_proxy   forwards members' messages to the hub that coordinates the groups
manager             connects all groups to their members and to the store
log                 keeps the groups in step with the store's log, and loads them
administration      an operator's changes to consumer groups and their dead letters
presence            tracks which spokes are online, and publishes wills
stored_presence     stores and loads the presence records
restarts            tells a restarted program from another device
publisher           publishes the hub's own events
"""
