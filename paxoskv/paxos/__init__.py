"""The leaderless engine: one Paxos register per key, specified in docs/internals/protocol.md.

Where to look:

    engine                wiring, and the interface to the driver
    acceptor              the voting rules
    durability            replies wait here until their promise or vote is on disk
    propose.proposer      phases 1 and 2, and preemption
    propose.votes         a write is chosen
    propose.evaluate      operations are applied, at most once
    forward               contended writes go to the key's owner
    read                  quorum reads and scans
    admission, maintain   flow control and background work

Terms:

    iteration  one pass of the driver; it yields at most one journal row
    step       an Accept's sequence number within its ballot; a version is (ballot, step)
    owner      the node that last finished phase 1 for a key
    origin     the coordinator: the node that received an operation from its client
    home       a key's preferred coordinator
    lineage    a register's deduplication table; `horizon` is its low-water mark
    floor      an acceptor's garbage collection watermark
"""
