"""The algorithms that check one key of a key-value history. `checker` chooses among them."""
