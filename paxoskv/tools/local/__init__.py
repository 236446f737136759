"""Clusters of local processes: the launcher and the demo."""
