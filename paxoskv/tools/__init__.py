"""Programs that run against a cluster: the launcher, load, benchmarks, fault injection and animation."""
