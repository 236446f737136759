"""Protocol-independent networking: the machine's clocks, socket options and name resolution."""
