"""Locks, semaphores and elections (docs/internals/locks.md)."""
