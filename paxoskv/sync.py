"""The blocking client: ``paxoskv.sync.connect``, with the same names as ``paxoskv.connect``."""

from paxoskv.client.blocking.client import BlockingClient, connect
from paxoskv.client.blocking.lease import BlockingLease
from paxoskv.client.blocking.locks import BlockingElection, BlockingLock, BlockingSemaphore
from paxoskv.client.blocking.watch import BlockingWatch
from paxoskv.client.transactions.atomic import BlockingAtomic
from paxoskv.client.transactions.workspace import BlockingTransaction

__all__ = [
    "BlockingAtomic",
    "BlockingClient",
    "BlockingElection",
    "BlockingLease",
    "BlockingLock",
    "BlockingSemaphore",
    "BlockingTransaction",
    "BlockingWatch",
    "connect",
]
