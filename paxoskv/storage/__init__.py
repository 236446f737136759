"""Durable storage: the interface (`contract`) and its implementation (`sqlite`)."""
