"""The leaderless engine: one Paxos register per key, specified in docs/internals/protocol.md.

Start with `reference`: the whole protocol in one module, with an outline of why it is safe. The other modules
implement it with batching and storage. docs/internals/architecture.md follows one put through them.

    reference                    implemented in                   which adds
    Acceptor.prepare, accept     acceptor                         many keys per message, the floor
    durable before replying      durability, vote_store           one journal row per iteration
      what is journaled          granted, recovery                checkpoints, replay
    Proposer.write               propose.proposer, key_state      queues, pipelining, backoff
      its uncontended case       propose.fast_path                no per-key state
      its take-over              propose.take_over                the floor rule
    apply                        propose.evaluate                 expiry, result tables
    Proposer._ask, is_chosen     propose.rounds                   batches, retransmission
    an Accept's register         short_accepts                    omitting a value that has not changed
    results by version           propose.evaluations              results that another node computed
    Proposer.read                read.reader, repair              versions instead of registers, scans

`engine` wires these together for the driver. The reference has no counterpart for `forward` (contended writes go to
the key's owner), `admission` (flow control), `maintain` (repair and garbage collection), `move` and `feed` (watches).

Terms:

    iteration  one pass of the driver; it yields at most one journal row
    step       an Accept's sequence number within its ballot; a version is (ballot, step)
    owner      the node that last finished phase 1 for a key
    origin     the coordinator: the node that received an operation from its client
    home       the replica that collects a key's tombstone
    lineage    a register's deduplication table; `horizon` is its low-water mark
    floor      an acceptor's garbage collection watermark
"""
