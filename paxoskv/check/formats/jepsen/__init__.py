"""Reads Jepsen histories in three stages.

1. `entries` parses EDN, JSON or a log into a stream of entries.
2. `calls` pairs each invocation with its completion, orders them in time, and sets the nemesis aside.
3. `key_value` converts the calls to key-value operations, or `generic` to the operations of a `Model`.
"""
