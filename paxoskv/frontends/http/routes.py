"""Turns requests into operations of the host, and their results into responses."""

import asyncio
import contextlib
import uuid
from collections.abc import Callable
from typing import Any, Final, NoReturn
from urllib.parse import urlencode

import msgspec
from aiohttp import web

from paxoskv.core import errors, operations, retry, transaction
from paxoskv.core.context import TIME_UNKNOWN
from paxoskv.core.errors import FAILURES
from paxoskv.core.numbers import INTEGER_MAX, INTEGER_MIN
from paxoskv.core.operations import ABSENT, CONDITION_FAILED, DELETE, GET, INCR, OK, PUT, TRANSACTION, Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import PAGE_KEYS_MAX, Item, ScanOperation, after, next_limit, prefix_end
from paxoskv.core.text import value_fields
from paxoskv.frontends.backend import Host
from paxoskv.frontends.future_target import FutureTarget, raise_if_error
from paxoskv.frontends.http import schema
from paxoskv.frontends.http.preconditions import next_attempt_id
from paxoskv.frontends.http.request import Request
from paxoskv.frontends.http.responses import TTL, Absent, HttpError, respond, respond_json, version_headers
from paxoskv.frontends.http.services import Services
from paxoskv.frontends.refusals import error_of, refusal
from paxoskv.wire import transaction_json
from paxoskv.wire.net.machine import current_machine

# Each attempt with an id takes an entry in the key's result table, so many would evict the results of other writes.
_ATTEMPTS_MAX: Final = 3
_FUTURES: Final = FutureTarget()
_TIME_UNKNOWN: Final = refusal(errors.Unavailable, TIME_UNKNOWN)
_REUSED_ID: Final = f"this {schema.ID} was used for another write; give each write its own"
_NO_RESULTS: Final = (
    f"the first request with this {schema.ID} changed nothing, and its results were too large to be kept; "
    "send it with a new id"
)
_OLD_ID: Final = (
    f"the {schema.ID} is too old: if an earlier request with it took effect, its result is no longer kept; "
    "read the key before you write again"
)


class Routes:
    """Has a method for each `schema.Route`. They raise PaxosKVError and HttpError."""

    def __init__(self, host: Host, services: Services) -> None:
        self._host, self._services = host, services

    async def get(self, request: Request) -> web.Response:
        """Read a key. After a wait it is read again, so every answer is an ordinary linearizable read."""
        preconditions, seen = request.preconditions(), request.version("changed_from")
        wait_s = request.seconds("wait", schema.WAIT_S_DEFAULT)
        if seen is None and "wait" in request.query:
            raise errors.BadRequest("wait needs changed_from, the version that you have")
        if seen is None:
            result = await self._run(request, Operation(GET, request.key))
        else:
            async with self._services.long_poll():
                result = await self._read_after_change(request, seen, wait_s)
        version, headers = result.version, version_headers(result.version)
        if not isinstance(result.value, bytes):
            raise _failure(Result(ABSENT, None, 0))
        if not preconditions.matches(version):
            raise _failure(Result(CONDITION_FAILED, None, version))
        if result.expires_at:
            headers[TTL] = f"{self._seconds_until(result.expires_at):.3f}"
        if not preconditions.allows(version):
            return respond(304, headers)
        return self._admit(respond(200, headers, result.value))

    async def _read_after_change(self, request: Request, seen: int, wait_s: float) -> Result:
        result = await self._run(request, Operation(GET, request.key))
        if result.version != seen:
            return result
        del result  # Each waiting client would hold a copy of the value.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._services.wait_for_change(request.session, request.key, seen)
        return await self._run(request, Operation(GET, request.key))

    async def put(self, request: Request) -> web.Response:
        """Set a key. Only its condition tells whether that has created the key."""
        operation = Operation(PUT, request.key, b"", request.condition(), retry=request.retry())
        if request.flag("keep_ttl"):
            if "ttl" in request.query:
                raise errors.BadRequest("give ttl or keep_ttl, not both")
            operation.expiry = operations.KEEP
        lifetime_ms = request.lifetime_ms()
        if (error := self._host.check([operation], request.session)) is not None:
            self._refuse(operation, error)  # Before its body is read.
        operation.argument = await request.read_body(self._host.value_bytes_max)
        result = await self._run(request, operation, lifetime_ms)
        return respond(201 if operation.condition == 0 else 204, version_headers(result.version))

    async def delete(self, request: Request) -> web.Response:
        """Delete a key."""
        await self._run(request, Operation(DELETE, request.key, None, request.condition(), retry=request.retry()))
        return respond(204, version_headers(0))

    async def incr(self, request: Request) -> web.Response:
        """Add to a counter."""
        by = request.integer("by", INTEGER_MIN, INTEGER_MAX, 1)
        operation = Operation(INCR, request.key, by, request.condition(), retry=request.retry())
        result = await self._run(request, operation, request.lifetime_ms())
        return respond(200, version_headers(result.version), str(result.value).encode())

    async def list(self, request: Request) -> web.Response:
        """Return one page. It is empty before the end only if skipping deleted keys has taken too long."""
        prefix, keys_only = request.query.get("prefix", b""), request.flag("keys_only")
        limit = wanted = request.integer("limit", 1, PAGE_KEYS_MAX, schema.LIMIT_DEFAULT)
        start: bytes | None = max(prefix, request.query.get("start", b""))
        if max(len(prefix), len(start or b"")) > self._host.key_bytes_max + 1:
            raise errors.BadRequest("prefix and start cannot be longer than a key")
        items: list[Item] = []
        give_up_at = self._host.now() + request.timeout_s()
        while start is not None:
            page = ScanOperation(start, prefix_end(prefix), keys_only, limit=wanted)
            raise_if_error(await self._submit(request, page, lambda: self._host.scan(page, request.session)))  # noqa: B023
            items, wanted = page.items[:limit], next_limit(wanted, 0, limit)
            start = after(items[-1].key) if len(page.items) > limit else page.following
            if items or self._host.now() > give_up_at:
                break
        following = None if start is None else "/v1/keys?" + urlencode(request.query | {"start": start})
        return self._admit(respond_json({"items": [self._describe(item) for item in items], "next": following}))

    def _admit(self, response: web.Response, may_have_written: bool = False) -> web.Response:
        """Return a response if there is room for it. JSON can take six bytes for each byte of a value."""
        assert isinstance(response.body, bytes)
        self._host.resources.admit_reply(len(response.body), may_have_written)
        return response

    def _describe(self, item: Item) -> dict[str, object]:
        # A version is text, because it may exceed the 53 bits that JavaScript and jq keep of a number.
        fields = value_fields(item.key, "key") | {"version": str(item.version)}
        fields |= {} if item.value is None else value_fields(item.value)
        return fields | ({"ttl": self._seconds_until(item.expires_at)} if item.expires_at else {})

    async def txn(self, request: Request) -> web.Response:
        """Run a transaction."""
        write_id, limit = request.retry(), transaction.bytes_max(self._host.value_bytes_max)
        actions = transaction_json.read_actions(await request.read_body(2 * limit))
        if not actions:
            request.timeout_s()  # Refuses a malformed parameter.
            return respond_json({"results": []})
        carried, writes = transaction.Request(actions), any([action.writes for action in actions])
        operation = Operation(TRANSACTION, carried.keys()[0], transaction.encode_request(carried))
        operation.retry = write_id if writes else b""
        _bind_id(operation, actions)
        begin = self._host.submit_transaction
        result = await self._submit(request, operation, lambda: begin(operation, request.session))
        _raise_if_error(result, operation, writes)
        try:
            answer = transaction.decode_answer(result.value)  # type: ignore[arg-type]
            if answer.failed is not None:
                key = value_fields(actions[answer.failed].key, "key")
                raise _failure(answer.results[0], 409, action=answer.failed, **key)
            described: Any = transaction_json.describe_results(actions, answer.results)
        except ValueError, TypeError, LookupError, AssertionError:
            raise HttpError(errors.BadRequest(_REUSED_ID), 422) from None
        results = [each | {"version": str(each["version"])} for each in described["results"]]
        return self._admit(respond_json({"results": results}), writes)

    async def lock(self, request: Request) -> web.Response:
        """Wait for a lock, and hand it to the caller, with the transactions that renew and release it."""
        lifetime_ms = request.lifetime_ms() or 1000 * schema.LOCK_TTL_S_DEFAULT
        wait_s = request.seconds("wait", schema.WAIT_S_DEFAULT, allows_zero=True)
        label = await request.read_body(schema.LABEL_BYTES_MAX)
        try:
            grant = await self._services.acquire_lock(request.key, label, lifetime_ms / 1000, wait_s)
        except errors.LockTimeout as error:
            self._host.resources.count_request(
                "lock", errors.Unavailable.status if error.retryable else CONDITION_FAILED
            )
            raise HttpError(error, 503 if error.retryable else 409) from None
        self._host.resources.count_request("lock", OK)
        key = value_fields(request.key, "key")
        check = {"op": "check"} | key | value_fields(grant.value)
        renew, release = {"op": "expire"} | key | {"ttl": lifetime_ms / 1000}, {"op": "delete"} | key
        answer = {"token": str(grant.token), "valid_for": int(1000 * grant.valid_s) / 1000, "check": check}
        return respond_json(answer | {"renew": [check, renew], "release": [check, release]})

    async def id(self, request: Request) -> web.Response:
        """Return an operation id with the cluster's time, so that the client's clock does not matter."""
        bits = self._host.clock.estimate_ms() << 80 | current_machine().rng.getrandbits(80)
        bits = bits & ~(0xF << 76 | 0x3 << 62) | 7 << 76 | 0x2 << 62  # The version and the variant.
        return respond(200, {}, str(uuid.UUID(int=bits)).encode(), "text/plain")

    async def health(self, request: Request) -> web.Response:
        """Answer a load balancer."""
        await self._services.check_health()
        return respond(200, {}, b"ok\n", "text/plain")

    async def openapi(self, request: Request) -> web.Response:
        """Describe the API."""
        return respond_json(schema.openapi_document(has_locks=self._services.has_locks))

    def _seconds_until(self, expires_at: int) -> float:
        return max(expires_at - self._host.clock.estimate_ms(), 0) / 1000

    def _submit(self, request: Request, operation: Operation, send: Callable[[], None]) -> asyncio.Future[Result]:
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        operation.deadline = self._host.now() + request.timeout_s()
        operation.target, operation.reply = _FUTURES, future
        send()
        return future

    def _refuse(self, operation: Operation, error: Result) -> NoReturn:
        self._host.resources.count_request(operations.KIND_NAMES[operation.kind], error.status)
        raise error_of(error)

    async def _run(self, request: Request, operation: Operation, lifetime_ms: int | None = None) -> Result:
        """Return the result of an operation on one key, if it has succeeded."""
        host = self._host
        if operation.retry:
            _bind_id(operation, (operation.argument, operation.expiry, lifetime_ms, request.preconditions()))
        if lifetime_ms is not None:
            if not host.clock.knows_time():
                self._refuse(operation, host.check([operation], request.session) or _TIME_UNKNOWN)
            operation.expiry = host.clock.time_ms() + lifetime_ms
        result = await self._make_attempts(request, operation, lifetime_ms)
        _raise_if_error(result, operation, operation.kind != GET)
        if result.status != OK:
            raise _failure(result)
        if not operations.is_answer(operation.kind, result):
            raise HttpError(errors.BadRequest(_REUSED_ID), 422)
        return result

    async def _make_attempts(self, request: Request, operation: Operation, lifetime_ms: int | None) -> Result:
        """Return the last attempt's result, and leave its condition in `operation`. See `preconditions`."""
        host, write_id = self._host, operation.retry
        deadline = host.now() + request.timeout_s()
        for _ in range(_ATTEMPTS_MAX):
            future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
            # An engine keeps its state in an operation, so each attempt needs a new one.
            attempt = operations.expiring_operation(
                operation.kind, operation.key, operation.argument, operation.condition, operation.expiry, lifetime_ms
            )
            attempt.deadline, attempt.retry = deadline, write_id
            attempt.target, attempt.reply = _FUTURES, future
            host.submit([attempt], request.session)
            result = await future
            if not (_has_failed_condition(result) and request.preconditions().allows(result.version)):
                return result
            if host.now() >= deadline:
                raise errors.Unavailable("the key kept changing while its entity tags were compared; try again")
            operation.condition = request.preconditions().condition_after(result.version)
            write_id = next_attempt_id(write_id)
        raise _failure(Result(CONDITION_FAILED, None, result.version), 409)


def _has_failed_condition(result: Result) -> bool:
    is_without_value = result.status == retry.VALUE_UNAVAILABLE
    return result.value == bytes([CONDITION_FAILED]) if is_without_value else result.status == CONDITION_FAILED


def _bind_id(operation: Operation, write: object) -> None:
    """Add a digest to the id, so that no other write gets its result. Every release must encode `write` alike."""
    if operation.retry:
        encoded = msgspec.msgpack.encode((operation.kind, operation.key, write), order="sorted")
        operation.retry = retry.with_digest(operation.retry, encoded)


def _raise_if_error(result: Result, operation: Operation, writes: bool) -> None:
    status = result.status
    if result == retry.DIGEST_MISMATCH and operation.kind != TRANSACTION:
        raise HttpError(errors.BadRequest(_REUSED_ID), 422)
    if status == retry.VALUE_UNAVAILABLE and isinstance(result.value, bytes):
        if result.value[0] == OK:
            raise errors.ValueUnavailable("the write took effect once, but its results were too large to be kept")
        if operation.kind == TRANSACTION:  # Its status does not tell whether a condition has failed.
            raise HttpError(errors.BadRequest(_NO_RESULTS), 422)
        raise _failure(Result(result.value[0], None, result.version))  # Only the key's value was not kept.
    if status == retry.REFUSED and operation.retry and result.version >= retry.timestamp_of(operation.retry):
        raise errors.OutcomeUnknown(_OLD_ID)
    if status >= operations.ERROR_STATUS_MIN:
        # A local variable for the error would form a reference cycle that holds the value.
        is_unfinished_read = not (writes or errors.BY_STATUS[status].definite)
        raise error_of(Result(errors.Unavailable.status, result.value, 0) if is_unfinished_read else result)


def _failure(result: Result, status: int = 0, **details: object) -> HttpError:
    """Return the error for an operation that was evaluated and has changed nothing."""
    headers, version = version_headers(result.version), str(result.version)
    if result.status == ABSENT:
        return HttpError(Absent("the key is absent"), 404, headers, version=version)
    if result.status not in FAILURES:
        return HttpError(errors.BadRequest(_REUSED_ID), 422)
    error = errors.BY_STATUS[result.status](FAILURES[result.status])
    is_precondition = result.status == CONDITION_FAILED
    return HttpError(error, status or (412 if is_precondition else 409), headers, version=version, **details)
