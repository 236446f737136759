"""Benchmarks of single layers and of whole clusters. See README.md in this directory."""
