"""Watches, locks, elections and read-modify-write, built on the asyncio client (docs/guides/coordinate.md)."""
