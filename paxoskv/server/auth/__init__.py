"""Logins, rights and a node's use of TLS."""
