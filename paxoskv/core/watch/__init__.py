"""Watches, without I/O, for the server, the clients and the simulator (docs/internals/watch.md).

An engine reports hints that keys may have changed. The node's `hub` passes them to one `feed` for each watched key or
prefix. A feed reads those keys once for all its watchers, and keeps a list of the `changes`. Its scans wait in the
node's queue of `pages`. The watcher's `view` turns the results into events.
"""
