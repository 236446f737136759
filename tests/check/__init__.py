"""Tests of the linearizability checker, and their shared helpers."""
