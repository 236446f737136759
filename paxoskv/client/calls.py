"""Named calls (see `server.calls`). They are idempotent, so a failed one is repeated until its deadline."""

import asyncio
from typing import Final, Protocol, TypeVar

from paxoskv.client.link import Link
from paxoskv.client.routing import Router
from paxoskv.core.errors import NotReached, PaxosKVError, Unavailable

ResultT = TypeVar("ResultT")

_BACKOFF_S: Final = 0.1


class Caller(Protocol):
    """Implemented by `paxoskv.Client`."""

    _router: Router
    _timeout: float

    def _start(self) -> asyncio.AbstractEventLoop: ...


async def call(
    kv: Caller,
    name: str,
    request: object,
    result_type: type[ResultT],
    *,
    node: int | None = None,
    timeout: float | None = None,
) -> ResultT:
    """Run a call on the node with this id, or on any responsive node. Raises CallsUnsupported for an old release."""
    kv._start()
    router, seconds = kv._router, kv._timeout if timeout is None else timeout
    tried: set[Link] = set()
    failure: PaxosKVError | None = None
    try:
        async with asyncio.timeout(seconds):
            while True:
                router.check_open()
                link = router.pick(b"", tried, True) if node is None else router.link_to(node)
                if link is None or link in tried or link.connection is None or not link.connection.verified:
                    router.check_reachable()
                    tried.clear()
                    await router.back_off(_BACKOFF_S)
                    continue
                tried.add(link)
                router.has_sent = True
                try:
                    return await link.call(name, request, result_type, fails_over=node is None)
                except PaxosKVError as error:
                    if error.definite and not error.retryable:
                        raise
                    failure = error
    except TimeoutError:
        if failure is None and tried:
            failure = Unavailable(f"{tried.pop().address}: no answer to {name} within {seconds:g} s")
        elif failure is None and node is not None:
            failure = NotReached(f"node {node} could not be reached within {seconds:g} s")
        raise failure or router.unreachable(seconds) from None
