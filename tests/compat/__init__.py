"""Compatibility with the released version: its data, its client, its public interface, and rolling upgrades."""
