"""Startup and shutdown of a node process, and the files that it opens."""
