"""Runs `ivy_check` on the models."""
