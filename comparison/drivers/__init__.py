"""Load generators for the other systems. Each uses its system's own client."""
