"""Message encoding. Invalid input raises `ProtocolError` and nothing else."""
