"""Runs of the Ivy models: one that goes wrong without each labelled rule, and some that reach the rare states."""
