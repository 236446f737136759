"""Micro-benchmarks: the cost of each layer in isolation. See README.md in this directory."""
