"""Background work: bootstrap, hinted handoff, anti-entropy and garbage collection."""
