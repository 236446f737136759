"""Finds isolation anomalies in histories of transactions, after Kingsbury and Alvaro, "Elle" (VLDB 2020).

Every written value is unique within its key, so a read names the transaction that it depends on. A list also shows the
order of its appends. From such facts `list_append` and `rw_register` infer a `graph` of Adya's dependencies:

    ww   the target overwrote, or appended after, a write of the source
    wr   the target read a write of the source
    rw   the source read a version older than a write of the target

Each edge holds in every execution that explains the history, so each cycle that `cycles` finds is a true anomaly. The
converse needs the order of all writes. Where reads leave that open, `open_orders` tries to complete it: `forcing`
derives what it can, and `order_search` tries the rest.
"""
