"""A long run under load and faults that looks for leaks. docs/soak.md describes the method."""
