"""Raft with one log for all keys: the baseline that per-key Paxos is compared with.

Section numbers refer to "the dissertation": Ongaro, *Consensus: Bridging Theory and Practice* (2014).

`engine` connects these components:
- Consensus: `election`, `leader`, `follower`, `log`, `snapshot`, `membership`.
- Client requests: `origin`, `scanner`.
- State machine: `applier`, `machine`, `records`, `retries`, `loads`.
- Durability: `journal`, `checkpoint`, `recovery`.
- Expiry and tombstones: `cleanup`, `purge`.
- Data formats: `entry`, `configuration`, `messages`.

The *base* is checkpoint or snapshot metadata: the last included index and term, and all state outside the records.
"""
