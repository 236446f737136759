"""Message encoding. An invalid frame raises `ProtocolError`, and invalid JSON `BadRequest` or `OutOfLimits`.

`peer`, `tagged`, `paxos` and `raft` encode messages between nodes. No other module here imports them or an engine.
`net` has the sockets that carry the messages, `security` has TLS, and `trace` records them in files.
"""
