"""Cluster identity, joins, and the planning of moves. The engines carry out each move."""
