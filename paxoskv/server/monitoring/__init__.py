"""Cluster health, Prometheus metrics, HTTP probes and the dashboard. `server.monitoring.http` connects them to a node."""
