"""Message encoding. Invalid input raises `ProtocolError` and nothing else.

`net` has the sockets and event loops that carry the messages, `security` has TLS, and `trace` records them in files.
"""
