"""Transactions over several keys, built from single-key operations (docs/internals/transactions.md).

The layer sits between a driver and its engine, and is as deterministic as the engine. It knows nothing of the consensus
mode. A node locks a transaction's keys, evaluates it, and commits with one write on the smallest key, the *anchor*.
Any node may abort it before that write, or finish it afterwards.

    coordinator                          anchor                other keys
       | -- Acquire ----------------------> |
       | -- Acquire, naming the anchor's lock ------------------> |
       |    evaluate
       | -- Commit, with all new values --> |                         the transaction has happened: answer the client
       | -- Release, with the new values -----------------------> |
       | -- Release ----------------------> |

| Module | Job |
| --- | --- |
| `iteration` | The order in which a driver's input reaches the layer and the engine |
| `layer` | The layer's interface |
| `coordinator`, `attempt`, `committer` | Run a `transaction`. Read `attempt` first |
| `queue`, `group` | Decide when transactions start, and commit several as one |
| `checks` | Check keys that a transaction has read and does not lock |
| `snapshots` | Answer a read-only transaction without locks |
| `program` | Evaluate a native client's transaction |
| `reads`, `writes` | Complete ordinary operations that have met a lock |
| `blockers`, `probes`, `recovery` | Wait for a lock, decide that its holder has failed, and remove it |
| `claims` | Order this node's own work on a key |
| `reports` | Tell backups which keys transactions have written |
| `scheduler` | Run the routines of these modules |

`core.guard` defines what each operation does to a key.
"""
