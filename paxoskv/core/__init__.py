"""Deterministic code that both engines share: operations, results, errors and the engine interface.

`cluster` has the map and quorums, `records` the cache, and `watch` the state of watches. This package imports nothing
else from paxoskv.
"""
