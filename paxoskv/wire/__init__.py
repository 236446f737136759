"""Message encoding. Invalid input raises `ProtocolError` and nothing else.

`peer`, `tagged`, `paxos` and `raft` encode messages between nodes. No other module here imports them or an engine.
`net` has the sockets and event loops that carry the messages, `security` has TLS, and `trace` records them in files.
"""
