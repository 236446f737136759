"""The server: drives an engine with asyncio, sockets and storage.

`lifecycle` starts and stops the process, and `node` connects the components. Requests from `clients` and the front
ends enter through `dispatcher`, messages from other nodes through `peers`, and `driver` runs the engine's iterations.
"""
