"""Checks a history against a sequential specification that the user writes as a `Model`."""
