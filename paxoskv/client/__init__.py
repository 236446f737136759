"""The client library.

A call passes through `client` (the API), `first_attempt` (the common case), `retry` (when to send again), `routing`
(which node), `link` (reconnection and timeouts for one node) and `connection` (requests and replies). `blocking` runs
the same client in a background thread, from which a lone `caller` takes a connection on `loan`.
docs/internals/client.md describes this path.
"""
