"""The data directory as a whole: its lock, its files, the checks at startup, and format migrations."""
