"""A long run under load and faults that looks for leaks. README.md in this directory describes the method."""
