"""Tests of the transaction checker, and their shared helpers."""
