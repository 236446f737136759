"""Programs that run against a cluster: the launcher, load, benchmarks, fault injection, backups and animation."""
