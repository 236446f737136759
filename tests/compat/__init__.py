"""Compatibility with the released versions: their data, clients and public interfaces, and rolling upgrades."""
