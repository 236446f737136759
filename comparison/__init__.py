"""Benchmarks paxoskv and other systems in one run on one machine."""
