"""Leases: sets of keys with a TTL, which the client renews. `key` explains the protocol."""
