"""The commands that run, inspect, secure and back up a cluster."""
