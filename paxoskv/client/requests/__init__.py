"""The life of a request: its first attempt, hedged copies, retries and failover between nodes."""
