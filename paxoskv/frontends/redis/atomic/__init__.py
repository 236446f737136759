"""Atomic execution of scripts, transactions, commands over several keys, and batches of any commands.

    job        scripts and transactions, and the commands of a connection as the pipeline hands them over
    executor   queues the commands of connections that write the same keys, and merges them into batches
    batch      reads or locks a batch's keys, has its commands evaluated, and commits the result
    requests   the reads and writes of a batch
    runs       the writes that a batch leaves to a node to evaluate
    process    the node's side of the worker process
    draft      evaluates commands on a copy of their keys
    worker     the process that does so for scripts and transactions, with the ordinary command handlers
    messages   what the node and the worker exchange
    limits     the limits on keys and bytes, and their errors

Only the effect is replicated. Replicas never run Lua, so they cannot diverge, and evaluation has no side effects, so it
can be repeated or killed at any point.
"""
