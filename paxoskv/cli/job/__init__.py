"""Runs a user's command for `paxoskv lock` and `paxoskv watch`, and stops all of its processes."""
