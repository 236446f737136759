"""Work that waits before it starts: for memory, or for records to be loaded."""
