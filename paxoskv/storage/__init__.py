"""Durable storage: the interface (`contract`), its implementation (`sqlite`) and a reference model (`memory`)."""
