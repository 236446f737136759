"""Online moves of slots between replica sets (docs/internals/sharding.md).

`store` keeps the installed cluster map, and `epoch_check` rejects requests under any other. `coordinator` spreads maps
and finishes moves, `sync` copies the data that `source` serves, and `purge` deletes what a node has given away.
`refresh` finds a map whose proposer crashed.
"""
