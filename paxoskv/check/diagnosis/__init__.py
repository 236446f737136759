"""Detects verdicts that a mistake in the test may explain, such as a wrong initial value."""
