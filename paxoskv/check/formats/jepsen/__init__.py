"""Reads Jepsen histories in four stages.

1. `entries` parses EDN, JSON or a log into a stream of entries.
2. `calls` pairs each invocation with its completion, orders them in time, and sets the nemesis aside. `clocks`
   compares that order with the file's.
3. `formats.keys` decides where keys come from, and has `pairs` unwrap them.
4. `key_value` converts the calls to key-value operations, or `generic` to the operations of a `Model`.

For transactions, `elle` or `bank` takes the place of the last two stages.
"""
