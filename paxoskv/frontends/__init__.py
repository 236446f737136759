"""The Redis and HTTP front ends, which run on a node and in a gateway.

A front end parses requests, turns them into operations, hands those to its *host*, and encodes the results. It imports
neither `server` nor `gateway`, and does not know which of them it runs in.

    host           the interface that a node's dispatcher and a gateway both implement
    resources      what the connections of one process share: memory budgets, the pause clock, counters and the log
    access         the users, and the rights of each connection; `login_gate` limits a connection that has no login
    connections    the open connections of both front ends, and the limit on their number
    redis          the Redis-compatible API
    http           the HTTP API
"""
