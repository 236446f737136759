"""Change hints for watches. A node with watches subscribes to all acceptors, which publish their durable votes."""
