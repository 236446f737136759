"""The calls behind the operator commands."""
