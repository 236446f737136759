"""Protocol-independent networking: event loops, socket options, name resolution and buffer limits."""
