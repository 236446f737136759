"""Connections to other nodes, and what travels in their heartbeats: liveness, disk identities and clocks."""
