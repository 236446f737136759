"""Clusters of local processes: the launcher, the proxy between nodes, and the demo."""
