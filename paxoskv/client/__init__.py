"""The client library.

A call passes through `client` (the API), `retry` (when to send again), `routing` (which node), `link` (reconnection and
timeouts for one node) and `connection` (framing). `blocking` runs the same client in a background thread.
"""
