"""Finds isolation anomalies in histories of transactions."""
