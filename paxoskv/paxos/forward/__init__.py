"""Forwarding of contended writes to the node that owns the key.

The reference resolves contention by preemption alone. Forwarding changes only which node applies a write: the write
keeps its origin and number, so the lineage still prevents a second application.
"""
