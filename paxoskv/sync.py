"""The blocking client: ``paxoskv.sync.connect``, with the same names as ``paxoskv.connect``."""

from paxoskv.client.blocking import BlockingClient, connect
from paxoskv.client.coordination.blocking import BlockingElection, BlockingLock, BlockingSemaphore

__all__ = ["BlockingClient", "BlockingElection", "BlockingLock", "BlockingSemaphore", "connect"]
