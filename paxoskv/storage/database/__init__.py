"""The SQLite database, which receives records from checkpoints and serves reads of uncached keys."""
