"""Helpers of `make spec`. The proofs depend on none of them."""
