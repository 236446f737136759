"""Deterministic simulation: runs the production engines in virtual time under injected faults."""
