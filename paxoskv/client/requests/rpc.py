"""Named calls (see `server.clients.calls`). They are idempotent, so a failed one is repeated until its deadline."""

import asyncio
from collections.abc import Callable, Container
from typing import Final, Protocol

from paxoskv.client.nodes.link import Link
from paxoskv.client.nodes.routing import Router
from paxoskv.client.policy import State
from paxoskv.client.requests.failover import Failover
from paxoskv.client.stalls import stall_note
from paxoskv.core.errors import NotReached, OutcomeUnknown, Overloaded, PaxosKVError, ShuttingDown, Unavailable

_BACKOFF_S_MAX: Final = 0.1


class RpcClient(Protocol):
    """What a named call needs from its client. Implemented by `paxoskv.Client`."""

    _router: Router
    _timeout: float

    def _start(self) -> asyncio.AbstractEventLoop: ...


async def call[ResultT](
    kv: RpcClient,
    name: str,
    request: object,
    result_type: type[ResultT],
    *,
    node: int | None = None,
    ask_last: Container[int] = (),
    timeout: float | None = None,
    is_write: bool = False,
    repeats_unknown: bool = True,
    repeats_refused: bool = True,
) -> ResultT:
    """Run a call on the node with this id, or on any responsive node.

    The nodes in `ask_last` get the call only if no other responsive node takes it.
    With `is_write`, every failure after an attempt that may have taken effect raises OutcomeUnknown.
    Without `repeats_unknown`, a node that answers with OutcomeUnknown ends the call.
    Without `repeats_refused`, so does one that answers with Overloaded.
    """

    def is_repeated(error: PaxosKVError) -> bool:
        if isinstance(error, Overloaded):
            return repeats_refused
        return error.retryable if error.definite else repeats_unknown

    in_doubt: list[Link] = []
    try:
        return await _repeat(kv, name, request, result_type, node, ask_last, timeout, is_repeated, in_doubt)
    except PaxosKVError as error:
        if is_write and in_doubt and error.definite:
            raise OutcomeUnknown(f"the change sent to {in_doubt[0].address} may have taken effect ({error})") from None
        raise


async def _repeat[ResultT](
    kv: RpcClient,
    name: str,
    request: object,
    result_type: type[ResultT],
    node: int | None,
    ask_last: Container[int],
    timeout: float | None,
    is_repeated: Callable[[PaxosKVError], bool],
    in_doubt: list[Link],
) -> ResultT:
    """Repeat a call until its deadline. Adds each attempt's link to `in_doubt`, unless the node refused the call."""
    kv._start()
    router, seconds = kv._router, kv._timeout if timeout is None else timeout
    failover = Failover(router, _BACKOFF_S_MAX)
    failure: PaxosKVError | None = None

    def pick(tried: Container[Link]) -> Link | None:
        if ask_last and node is None:
            passed_over = [each for each in router.links if each in tried or each.node in ask_last or not each.usable]
            if (other := router.pick(b"", passed_over, True)) is not None:
                return other
        link = router.pick(b"", tried, True) if node is None else router.link_to(node)
        return None if link is None or link in tried or link.state(True) is State.DOWN else link

    link, due_at = None, asyncio.get_running_loop().time() + seconds
    try:
        async with asyncio.timeout(seconds):
            while True:
                link = await failover.next_link(pick)
                assert link is not None
                failover.tried.add(link)
                router.has_sent = True
                in_doubt.append(link)
                try:
                    return await link.call(name, request, result_type, fails_over=node is None)
                except PaxosKVError as error:
                    # NotReached and ShuttingDown leave the call in doubt, because they also end a call that is running.
                    if error.definite and not isinstance(error, NotReached | ShuttingDown):
                        in_doubt.pop()
                    if not is_repeated(error):
                        raise
                    failure = error
    except TimeoutError:
        note = stall_note(asyncio.get_running_loop().time() - due_at)
        if failure is None and link is not None:
            failure = Unavailable(f"{link.address}: no answer to {name} within {seconds:g} s{note}")
        elif failure is None and node is not None:
            failure = NotReached(f"node {node} could not be reached within {seconds:g} s{note}")
        raise failure or router.unreachable(seconds, due_at) from None
