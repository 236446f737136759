"""The commands that demonstrate, measure, test and simulate the store."""
