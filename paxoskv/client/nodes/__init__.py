"""What the client knows about each node, its connections to them, and the choice of a node for a key."""
