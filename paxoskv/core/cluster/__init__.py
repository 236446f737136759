"""Placement, quorums and membership: pure rules that the server and the simulator share."""
