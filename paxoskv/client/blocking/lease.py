"""The lease of the blocking client. Its background thread renews the keys."""

import contextlib
import os
from types import TracebackType

from paxoskv.client.arguments import Data, Seconds, Value
from paxoskv.client.blocking.loop_thread import LoopThread
from paxoskv.client.fence import Fence
from paxoskv.client.leases.lease import Lease
from paxoskv.client.leases.loss import LeaseLoss
from paxoskv.core.errors import ClientClosed, PaxosKVError


class BlockingLease:
    """A set of self-renewing keys, from `BlockingClient.lease()`. See `Lease`.

    Threads may share it, and leaving `with` closes it. A forked child neither renews nor deletes its keys.
    """

    def __init__(self, thread: LoopThread, lease: Lease, client: object) -> None:
        self.ttl: float = lease.ttl
        """See `Lease.ttl`."""
        self._thread = thread
        self._lease = lease
        self._client = client
        """The blocking client, which would close if it were collected."""

    @property
    def lost(self) -> dict[bytes, LeaseLoss]:
        """See `Lease.lost`."""
        return self._lease.lost

    def holds(self, key: Data) -> bool:
        """See `Lease.holds`."""
        return self._lease.holds(key)

    def put(self, key: Data, value: Value, *, timeout: Seconds | None = None) -> int:
        """See `Lease.put`. An interrupt that comes just after the write leaves the key in the lease."""
        return self._thread.run(self._lease.put(key, value, timeout=timeout))

    def delete(self, key: Data, *, timeout: Seconds | None = None) -> bool:
        """See `Lease.delete`."""
        return self._thread.run(self._lease.delete(key, timeout=timeout))

    def wait_lost(self, timeout: Seconds | None = None) -> LeaseLoss | None:
        """See `Lease.wait_lost`."""
        return self._thread.run(self._lease.wait_lost(timeout), is_open_ended=True)

    def close(self, *, timeout: Seconds | None = None) -> bool:
        """See `Lease.close`."""
        try:
            with contextlib.suppress(ClientClosed):
                return self._thread.run(self._lease.close(timeout=timeout))
        except PaxosKVError:
            raise
        except BaseException:
            if os.getpid() == self._thread.process:
                self._thread.post(self._lease._begin_close)  # The interrupt may have come before the call began.
            raise
        return False

    def _fence_key(self, key: bytes) -> Fence:
        return self._lease._fence_key(key)

    def __enter__(self) -> BlockingLease:
        self._thread.run(self._lease.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
