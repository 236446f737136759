"""Watches, without I/O, for the server, the clients and the simulator (docs/internals/watch.md).

An engine reports hints that keys may have changed. The node's `hub` answers a watcher's poll by reading those keys, and
the watcher's `view` turns the results into events.
"""
