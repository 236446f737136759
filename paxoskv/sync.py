"""The blocking client: ``paxoskv.sync.connect``, with the same names as ``paxoskv.connect``."""

from paxoskv.client.blocking.client import BlockingClient, connect
from paxoskv.client.blocking.lease import BlockingLease
from paxoskv.client.blocking.locks import BlockingElection, BlockingLock, BlockingSemaphore
from paxoskv.client.blocking.watch import BlockingWatch
from paxoskv.client.transactions.atomic import BlockingAtomic
from paxoskv.client.transactions.workspace import BlockingTransaction
from paxoskv.client.view.blocking import BlockingView, BlockingViewLease, BlockingViewWatch
from paxoskv.client.view.transactions import BlockingViewAtomic, BlockingViewTransaction

__all__ = [
    "BlockingAtomic",
    "BlockingClient",
    "BlockingElection",
    "BlockingLease",
    "BlockingLock",
    "BlockingSemaphore",
    "BlockingTransaction",
    "BlockingView",
    "BlockingViewAtomic",
    "BlockingViewLease",
    "BlockingViewTransaction",
    "BlockingViewWatch",
    "BlockingWatch",
    "connect",
]
