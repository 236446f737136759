"""Transactions in the system simulator.

workload         draws transactions and plain operations on the same keys
clients, redis   send them through the native client and the Redis front end
fencing          writes that are conditional on a held lock, with their own check

`sim.history` has the record of a transaction and its checks.
"""
