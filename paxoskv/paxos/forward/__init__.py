"""Forwarding of contended writes to the node that owns the key."""
