"""Cluster health, Prometheus metrics, HTTP probes and the dashboard. `server.http` connects them to a node."""
