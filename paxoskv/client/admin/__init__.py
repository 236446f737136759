"""Operator requests: membership changes and Raft leadership transfer."""
