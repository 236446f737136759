"""The server: drives an engine with asyncio, sockets and storage.

`run` starts and stops the process, and `node` connects the components. Client requests enter through `dispatcher`, peer
messages through `peers`, and `driver` runs the engine's iterations.
"""
