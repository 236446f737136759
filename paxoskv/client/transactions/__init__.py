"""Transactions over several keys. A node runs each one: see docs/internals/transactions.md.

`execution` sends a list of actions. `atomic` builds such a list call by call, and `transact` derives it from what a
function has read and written through a `workspace`.
"""
