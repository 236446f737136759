"""Benchmarks that compare systems: `paxoskv compare`, and the repository's `comparison` package, which adds others.

A `System` starts nodes and a load process. A `Scenario` measures one system and declares the tables that show its
records. `runner` interleaves them and collects `Results`, which `report` renders.
"""
