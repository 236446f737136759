"""Atomic execution of scripts, transactions, commands over several keys, and plain commands that share a commit.

    job        one script, transaction or command, as the pipeline hands it over
    executor   queues the jobs that share keys, and runs them in batches
    batch      reads or locks a batch's keys, has its programs evaluated, and commits the result
    process    the node's side of the worker process
    draft      evaluates programs on a copy of their keys
    worker     the process that does so for scripts and transactions, with the ordinary command handlers
    messages   what the node and the worker exchange
    limits     the limits on keys and bytes, and their errors

Only the effect is replicated. Replicas never run Lua, so they cannot diverge, and evaluation has no side effects, so it
can be repeated or killed at any point.
"""
