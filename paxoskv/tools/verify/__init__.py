"""Runs clients against a live cluster under faults, and checks their history for linearizability."""
