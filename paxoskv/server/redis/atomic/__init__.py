"""Atomic execution of scripts and transactions on one key, by optimistic concurrency control.

    executor   reads the key, has programs evaluated, and writes the result if the key's version is unchanged
    process    the node's side of the worker process
    worker     evaluates programs on a copy of the key, with the ordinary command handlers
    messages   what the node and the worker exchange

Only the effect is replicated, as a conditional put or delete. Replicas never run Lua, so they cannot diverge, and
evaluation has no side effects, so it can be repeated or killed at any point.
"""
