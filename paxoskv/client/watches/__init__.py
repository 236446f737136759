"""Watches of a key or a prefix (docs/internals/watch.md)."""
