"""What any server process needs, whether a node, a gateway or a supervisor: signals, ports, logs and limits."""
