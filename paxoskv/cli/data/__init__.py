"""The commands that read, write, watch and lock keys."""
