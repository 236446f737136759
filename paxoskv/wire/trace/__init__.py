"""Traces: ordered cluster events in JSON Lines (docs/reference/trace-format.md).

The simulator and live nodes write them with `events`. `reading` validates them, and `merging` combines per-node traces.
"""
