"""The HTTP requests that are not one operation: long polls, locks and the health check."""

import contextlib
from collections.abc import Iterator

from paxoskv.client import internals
from paxoskv.client.client import Client
from paxoskv.client.locks.lock import Lock
from paxoskv.core import errors
from paxoskv.frontends.access import Session
from paxoskv.frontends.http.services import Grant
from paxoskv.frontends.refusals import error_of
from paxoskv.gateway.cluster import ClusterView
from paxoskv.gateway.relay import result_of


class GatewayServices:
    """Implements `frontends.http.services.Services`."""

    has_locks = True

    def __init__(self, client: Client, cluster: ClusterView) -> None:
        self._client = client
        self._cluster = cluster

    def long_poll(self) -> contextlib.nullcontext[None]:
        """Never end a poll early. The client's watch changes nodes by itself."""
        return contextlib.nullcontext()

    async def wait_for_change(self, session: Session, key: bytes, version: int) -> None:
        with _errors_of_a_node():
            async with self._client.watch(key) as watch:
                async for event in watch:
                    if event.version != version:
                        return

    async def acquire_lock(self, key: bytes, label: bytes, ttl_s: float, wait_s: float) -> Grant:
        """Take the lock as a Python client does, but do not renew it (G4).

        A gateway cannot tell a frozen application from a busy one, so its renewals would keep a lock for ever.
        """
        with _errors_of_a_node():
            return Grant(*await internals.acquire_for_caller(Lock(self._client, key, ttl_s, wait_s, label)))

    async def check_health(self) -> None:
        """Give the reason too. Every caller has the gateway's login, and would get it with any other request."""
        if (error := await self._cluster.check_health()) is not None:
            raise errors.Unavailable(f"the gateway cannot serve requests: {error}")


@contextlib.contextmanager
def _errors_of_a_node() -> Iterator[None]:
    """Raise the errors that other routes would give for a refused login or a key of the wrong size."""
    try:
        yield
    except (errors.AuthenticationFailed, errors.OutOfLimits) as error:
        raise error_of(result_of(error)) from None
