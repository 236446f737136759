"""The client of `paxoskv.sync`, which runs the asyncio client on a background thread."""
