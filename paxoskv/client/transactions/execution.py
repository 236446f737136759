"""Sends a transaction's actions, and turns the answer into results or an error."""

import asyncio
import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from paxoskv.client.arguments import key_text
from paxoskv.client.calls import Report
from paxoskv.client.fence import Fence
from paxoskv.client.nodes.link import Link, node_timeout_ms
from paxoskv.client.requests.kinds import TransactionRequest
from paxoskv.client.requests.retry import Reply, RetryingRequest
from paxoskv.client.results import Entry
from paxoskv.client.store import Owner
from paxoskv.core import errors, features, operations, transaction
from paxoskv.core.errors import ConditionFailed, OutcomeUnknown, OutOfLimits, PaxosKVError, ProtocolError, Unavailable
from paxoskv.core.operations import CONDITION_FAILED, GET, OK
from paxoskv.core.results import Result
from paxoskv.core.stamps import Seen
from paxoskv.core.transaction import ACTIONS_MAX, CHECK, HOLD_MS_MIN, KEYS_MAX, Action, Answer, Request
from paxoskv.wire.net.machine import current_machine

_RENEWAL_POLL_S: Final = 0.005
_RELEASE_S: Final = 1.0


class CheckFailed(Exception):
    """A key among a request's `checks` may have changed, so the transaction has had no effect."""


class Hold(NamedTuple):
    """Keys that a node keeps locked for a moment, for this client's next transaction (X17)."""

    number: int
    keys: tuple[bytes, ...]
    link: Link


def check_counts(keys: int, actions: int) -> None:
    """Raise OutOfLimits for a transaction with too many keys or actions."""
    if keys > KEYS_MAX:
        raise OutOfLimits(f"a transaction has at most {KEYS_MAX:,} keys; split it into smaller ones")
    if actions > ACTIONS_MAX:
        raise OutOfLimits(f"a transaction has at most {ACTIONS_MAX:,} actions; split it into smaller ones")


def entry_of(result: Result) -> Entry:
    """Convert the result of a get."""
    assert not isinstance(result.value, int)
    return Entry(result.value, result.version)


async def read_snapshot(
    client: Owner, keys: Collection[bytes], timeout: float, convert: Callable[[Result], Entry] = entry_of
) -> dict[bytes, Entry]:
    """Return the state that distinct keys had at one moment."""
    results = await execute(client, [Action(GET, key) for key in keys], {}, timeout)
    return dict(zip(keys, map(convert, results), strict=True))


async def execute(
    client: Owner,
    actions: Sequence[Action],
    fences: Mapping[int, Fence],
    timeout: float,
    *,
    wants_results: bool = True,
    hold: Hold | None = None,
    checks: dict[bytes, Seen] | None = None,
) -> list[Result]:
    """Run a transaction. `fences` supply the conditions of the CHECK actions at their positions.

    If a fence's condition fails only because its key was renewed, the transaction is sent again. With `checks`,
    it may raise CheckFailed.
    """
    loop = client._start()
    client._router.check_open()
    if not actions:
        return []
    actions, deadline = list(actions), loop.time() + timeout
    # A hold has had its turn.
    turns = await _take_turns(client, fences.values(), timeout) if fences and hold is None else ()
    try:
        while True:
            for position, fence in fences.items():
                fence.check_owner(client)
                actions[position] = Action(CHECK, fence.tenure.key, None, fence.condition())
            request = Request(actions, wants_results, 0 if hold is None else hold.number, checks=checks or {})
            # A last-moment attempt would turn a definite failure into an unknown outcome.
            seconds = max(deadline - loop.time(), timeout / 4) if fences else timeout
            try:
                answer, _ = await _send(client, loop, request, None if hold is None else hold.link, seconds)
                if answer.has_failed_check:
                    raise CheckFailed
                return answer.results
            except ConditionFailed as conflict:
                if conflict.action is None or conflict.action not in fences:
                    raise
                failed, value = conflict.action, conflict.value
            await _wait_for_renewal(fences[failed], actions[failed].condition, value, deadline)
    finally:
        _end_turns(client, turns)


async def _take_turns(client: Owner, fences: Collection[Fence], timeout: float) -> list[bytes]:
    """Take a place in the window of each fence's key, and return the keys for `_end_turns`.

    A backlog of transactions thus stays in the client, where it cannot delay the renewal of the lock that they check.
    """
    window = client._router.fence_window
    taken: list[bytes] = []
    try:
        for key in sorted({fence.tenure.key for fence in fences}):
            if not window.try_acquire(key):
                await window.wait(key, timeout)
            taken.append(key)
    except BaseException:
        _end_turns(client, taken)
        raise
    return taken


def _end_turns(client: Owner, keys: Sequence[bytes]) -> None:
    for key in reversed(keys):
        client._router.fence_window.release(key)


async def _wait_for_renewal(fence: Fence, failed: bytes | int | None, value: bytes | None, deadline: float) -> None:
    """Return once the fence has a newer condition than the one that has failed on this value. Raises LockNotHeld."""
    while True:
        is_renewed = fence.condition() != failed
        if not (is_renewed or fence.tenure.may_have_written(value)):
            raise fence.error()
        if asyncio.get_running_loop().time() >= deadline:
            raise Unavailable(f"could not confirm in time that {fence.shown} is still held; nothing was committed")
        if is_renewed:
            return
        await asyncio.sleep(_RENEWAL_POLL_S)


async def begin_hold(
    client: Owner,
    keys: Collection[bytes],
    reads: Collection[bytes],
    fences: Collection[Fence],
    timeout: float,
    only_if_needed: bool,
    hold_ms: int,
    convert: Callable[[Result], Entry] = entry_of,
    expects_checks: bool = False,
) -> tuple[Hold | None, dict[bytes, Entry]]:
    """Have a node hold distinct keys, and return the state of those among `reads`. They include those of `fences`.

    With `only_if_needed`, there is no hold if the node could read the keys without locks.
    """
    loop = client._start()
    client._router.check_open()
    number = 1 + current_machine().rng.getrandbits(62)
    actions = [Action(GET if key in reads else CHECK, key) for key in keys]
    is_longer = hold_ms > HOLD_MS_MIN and client._router.has_feature(features.TRANSACTION_GROUPS)
    request = Request(
        actions, True, number, True, only_if_needed, hold_ms if is_longer else 0, expects_checks=expects_checks
    )
    turns = await _take_turns(client, fences, timeout) if fences else ()
    try:
        answer, link = await _send(client, loop, request, None, timeout)
    finally:
        _end_turns(client, turns)
    entries = {key: convert(result) for key, result in zip(keys, answer.results, strict=True) if key in reads}
    return Hold(number, request.keys(), link) if answer.is_held else None, entries


def release_hold(hold: Hold) -> None:
    """Ask the node to end a hold now, and ignore its answer. Otherwise other callers would wait for it to lapse."""
    if (connection := hold.link.connection) is not None and hold.link.usable:
        request = Request([Action(CHECK, key) for key in hold.keys], False, hold.number)
        if (carried := TransactionRequest(request)).is_supported(connection):
            connection.forget(carried.submit(connection, node_timeout_ms(_RELEASE_S), lambda *reply: None, b""))


def _release_unused_hold(request: Request, link: Link, status: int, encoded: Any, *_: int) -> None:
    """End the hold of a copy that has lost a race, or whose caller has given up."""
    if status == OK and (answer := decode_answer(request, status, encoded)) is not None and answer.is_held:
        release_hold(Hold(request.hold, request.keys(), link))


async def _send(
    client: Owner, loop: asyncio.AbstractEventLoop, request: Request, link: Link | None, timeout: float
) -> tuple[Answer, Link]:
    """Try `link` first. Returns the answer, and the link that has delivered it."""
    if len(request.actions) + len(request.checks) > KEYS_MAX:
        check_counts(request.count_keys(), len(request.actions))
    carried = TransactionRequest(request)
    if request.begins_hold:
        carried.on_late_reply = functools.partial(_release_unused_hold, request)
    with Report(client._on_call, "transaction", carried.key) as report:
        waiter: asyncio.Future[Reply | RetryingRequest] = loop.create_future()
        outcome: Reply | RetryingRequest
        if (attempt := client._first_attempts.send_transaction(carried, link, timeout, waiter)) is None:
            report.request = outcome = RetryingRequest(client._router, loop, carried, timeout)
        else:
            report.request, link = attempt, attempt.lane.link
            try:
                outcome = await waiter
            except BaseException:
                attempt.abandon()
                raise
        if isinstance(outcome, RetryingRequest):
            call = outcome
            outcome = await call.run(link)
            link = call.answered_by
        assert link is not None
        status, encoded = outcome[:2]
        if (answer := decode_answer(request, status, encoded)) is None:
            kind = ProtocolError if carried.is_read else OutcomeUnknown
            raise kind(f"{link.address} sent a malformed answer to the transaction")
        if answer.failed is not None:
            raise _error_of(status, answer.failed, request.actions[answer.failed], answer.results[0])
    return answer, link


def decode_answer(request: Request, status: int, encoded: bytes) -> Answer | None:
    """Return the answer, or None if it does not fit the request."""
    try:
        answer = transaction.decode_answer(encoded)
    except msgspec.DecodeError, TypeError:
        return None
    if answer.has_failed_check:
        fits = status == CONDITION_FAILED and bool(request.checks) and answer.failed is None and not answer.results
    elif answer.failed is None:
        count = len(request.actions)
        counts = (0, count) if request.is_brief else (count if request.wants_results else 0, 0)
        fits = status == OK and (len(answer.results), len(answer.numbers)) == counts
    else:
        fits = status in errors.FAILURES and len(answer.results) == 1 and 0 <= answer.failed < len(request.actions)
    return answer if fits else None


def _error_of(status: int, position: int, action: Action, result: Result) -> PaxosKVError:
    kind = errors.BY_STATUS[status]
    assert issubclass(kind, ConditionFailed)
    name = "check" if action.kind == CHECK else operations.KIND_NAMES[action.kind]
    state = f"has version {result.version}" if result.version else "is absent"
    message = (
        f"action {position} ({name} of {key_text(action.key)}) failed: {errors.FAILURES[status]}; "
        f"the key {state}, and the transaction changed nothing"
    )
    return kind(message, result.value if type(result.value) is bytes else None, result.version, action.key, position)
