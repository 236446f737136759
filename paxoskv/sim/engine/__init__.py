"""The engine simulator: drives the consensus engines alone, with a simulated network and disk."""
