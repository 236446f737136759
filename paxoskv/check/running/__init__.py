"""Runs the checks of many keys: their order, worker processes and time limits."""
