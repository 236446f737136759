"""Health checks, logs, traces, Prometheus metrics, HTTP probes and the dashboard."""
