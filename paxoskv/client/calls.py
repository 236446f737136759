"""Reports each finished request to the application's `on_call` hook."""

import inspect
from collections.abc import Callable
from typing import NamedTuple

from paxoskv.client.mistakes import log_mistake
from paxoskv.client.requests.first_attempt import FirstAttempt
from paxoskv.client.requests.retry import RetryingRequest
from paxoskv.core.errors import BadRequest
from paxoskv.wire.net.machine import current_machine


class Call(NamedTuple):
    """A finished request, with all its resends, as the `on_call` hook of `connect()` receives it.

    Attributes:
        operation: `"get"`, `"put"`, `"delete"`, `"cas"`, `"incr"`, `"append"`, `"swap"`, `"expire"`, `"scan"` or
            `"transaction"`. `ttl()` sends a get, `persist()` an expire, and `snapshot()` a transaction.
        key: The key, including any view's prefix. A scan gives the start of its range, and a transaction its smallest
            key.
        duration: The seconds that the call took, including waits for a node and resends.
        node: The address of the node that gave the result, or else of the last one tried. `None` if none was tried.
        attempts: The number of times that the request was sent. It exceeds 1 after a resend or a hedge.
        error: The exception that ended the call, such as `ConditionFailed` or `asyncio.CancelledError`, or `None`.
    """

    operation: str
    key: bytes
    duration: float
    node: str | None
    attempts: int
    error: BaseException | None


Hook = Callable[[Call], object]


def checked_hook(hook: Hook | None) -> Hook | None:
    """Raise BadRequest for a hook that calling would not run."""
    if hook is not None and (not callable(hook) or inspect.iscoroutinefunction(hook)):
        raise BadRequest(f"on_call is a plain function that takes a Call, not {hook!r}")
    return hook


class Report:
    """Times the request in a `with` block, and calls the hook, if there is one, at the block's end."""

    def __init__(self, hook: Hook | None, operation: str, key: bytes) -> None:
        self.request: FirstAttempt | RetryingRequest | None = None
        """Set by whoever starts the request."""
        self._hook, self._operation, self._key = hook, operation, key

    def __enter__(self) -> Report:
        if self._hook is not None:
            self._machine = current_machine()
            self._began = self._machine.monotonic()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        # The garbage collector closes a forgotten coroutine on any thread, and in any context.
        if self._hook is None or kind is GeneratorExit:
            return
        duration = self._machine.monotonic() - self._began
        try:
            self._hook(Call(self._operation, self._key, duration, *self._node_and_attempts(), error))
        except Exception as failure:
            log_mistake("the on_call hook raised an exception, which does not affect the call", failure)

    def _node_and_attempts(self) -> tuple[str | None, int]:
        request = self.request
        if isinstance(request, FirstAttempt):
            if not isinstance(request.outcome, RetryingRequest):
                return request.lane.link.address, 1
            request = request.outcome
        if request is None or (link := request.answered_by or request.last_link) is None:
            return None, 0
        return link.address, request.sent
