"""The API's connections: who may send a request, and how large and slow it may be."""

import asyncio
import base64
import contextlib
import ipaddress
import logging
import re
import traceback
from functools import lru_cache, partial
from typing import Final, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError, HttpVersion11

from paxoskv.core import errors
from paxoskv.core.results import Result
from paxoskv.frontends.backend import Host
from paxoskv.frontends.connections import Connections
from paxoskv.frontends.http.request import Request
from paxoskv.frontends.http.responses import HttpError
from paxoskv.frontends.http.routes import Routes
from paxoskv.frontends.http.schema import LOCK
from paxoskv.frontends.redis.connection import BACKLOG_S_MAX
from paxoskv.frontends.refusals import error_of
from paxoskv.frontends.stalls import Stalls
from paxoskv.runtime.output_backlog import OutputBacklog
from paxoskv.runtime.pauses import ABANDONED, Sender
from paxoskv.transactions.results import KEY_BUSY

TICK_S = 1.0
"""Limits are counted in ticks, so that a pause of this node does not count against its clients."""
_IDLE_TICKS: Final = 120
_REQUEST_TICKS: Final = 10
# This much of a body earns its sender another tick.
_BYTES_PER_TICK: Final = 1024
_LARGE_BODY_BYTES: Final = 32 * 1024
_WITHOUT_KEYS: Final = frozenset(("id", "openapi"))
"""The routes that never wait for the cluster."""
_TIMEOUT_S_MIN: Final = 2.0
_REFUSES_S: Final = 5.0
"""For how long after a failure the pipelined requests count as having waited for it."""
_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([\w.-]+?)\.?)(?::[0-9]*)?")
_SLOW: Final = HttpError(errors.BadRequest("the request has arrived too slowly"), 408)
_LOGIN: Final = "give a user name and password with Basic authentication, as with curl --user"
# aiohttp would write a traceback for each malformed request, and block the node if the log is blocked.
_SILENT: Final = logging.Logger(__name__, logging.CRITICAL + 1)


async def time_requests(connections: Connections) -> None:
    """Apply the time limits to all HTTP connections, until cancelled."""
    while True:
        await asyncio.sleep(TICK_S)
        for connection in list(connections.http):
            cast(Connection, connection).tick()


@lru_cache(maxsize=64)
def _is_own_host(header: str, names: frozenset[str]) -> bool:
    """A web page can point its own domain at this node (DNS rebinding), but cannot make a browser send another name."""
    if (match := _HOST.fullmatch(header.lower())) is None:
        return False
    try:
        return match[2] in names or bool(ipaddress.ip_address(match[1] or match[2]))
    except ValueError:
        return False


class Connection(web.RequestHandler):
    """Serves one request at a time. Implements `connections.HttpConnection`."""

    def __init__(self, host: Host, connections: Connections, routes: Routes, names: frozenset[str]) -> None:
        """`names` are the host names, in lower case, by which clients may call the API."""
        # A listing has two keys in its URL, at up to three characters for each byte.
        line_bytes_max = 6 * host.key_bytes_max + 2048
        self._server = web.Server(self._respond, handler_cancellation=True)
        super().__init__(
            self._server,
            loop=asyncio.get_running_loop(),
            logger=_SILENT,
            access_log=None,  # type: ignore[arg-type]
            auto_decompress=False,
            max_line_size=line_bytes_max,
            max_headers=64,
        )
        self._connections, self._host, self._routes, self._names = connections, host, routes, names
        self._resources = host.resources
        self._session = host.access.open_session("")
        self._authorization: str | None = None
        """The header with which the session has logged in."""
        self._ticks_left: float = _REQUEST_TICKS
        self._is_idle = True
        self._is_handling = False
        self._is_leaving = False
        self._sender = Sender(host.resources.pauses)
        self._stamp = 0.0
        """The pause clock when the current request arrived. Pipelined requests share the first one's stamp."""
        self._write_timeout_s: float | None = None
        """The timeout of the current request, unless that only reads."""
        self._stalls = Stalls(host)
        self._epoch = 0
        """The epoch of the current request. See `_run`."""
        self._refuses_until = 0.0
        self._has_pipelined = False
        self._reading: asyncio.Timeout | None = None
        """Ends a long poll, or the wait for a lock, when the host stops."""
        self._closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._sender.transport = transport
        self._socket = cast(asyncio.Transport, transport)
        self._socket.set_write_buffer_limits(high=0)  # `pause_writing` then reports everything that aiohttp buffers.
        self._backlog: OutputBacklog | None = OutputBacklog(
            self._socket, BACKLOG_S_MAX, self._socket.abort, self._resources.output_budget
        )
        self._session.attach(transport)
        self._connections.http[self] = None
        self._is_excess = self._connections.is_over_limit
        if self._is_excess:
            self._ticks_left = 2
            self._resources.count_request("connection", errors.Overloaded.status)
            self._connections.add_excess(self, self._socket.abort)

    def connection_lost(self, exc: BaseException | None) -> None:
        super().connection_lost(exc)
        self._sender.transport = None
        self._connections.http.pop(self, None)
        self._connections.excess.pop(self, None)
        del self._server.request_factory, self._server.request_handler  # Both are reference cycles.
        if self._backlog is not None:
            self._backlog.reset()
        self._backlog = None
        if not self._closed.done():
            self._closed.set_result(None)

    def data_received(self, data: bytes) -> None:
        is_first = bool(data) and self._is_idle and not self._messages
        if data:
            self._sender.record_read(len(data))
        if data and self._is_idle:
            self._is_idle, self._ticks_left = False, self._ticks_left if self._is_excess else _REQUEST_TICKS
        try:
            super().data_received(data)
        except Exception:  # A fault in the parser must not end the node.
            self._socket.abort()
        # aiohttp stops reading behind a long pipeline, and the kernel may then know a wrong age for the input.
        self._has_pipelined = self._has_pipelined or len(self._messages) > 1
        if is_first:
            is_dated = len(self._messages) == 1 and not self._has_pipelined
            self._stamp = self._sender.last_stamp() if is_dated else self._sender.stamp

    def pause_writing(self) -> None:
        super().pause_writing()
        if self._backlog is not None:
            self._backlog.watch()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._backlog is not None:
            self._backlog.reset()

    def tick(self) -> None:
        """Close the connection if it has been idle for long, or if its request is too slow."""
        if self._backlog is None or not self._backlog.is_watched:
            self._ticks_left -= 1
            if self._ticks_left <= 0:
                self._end(None if self._is_idle else _SLOW)

    def _end(self, error: HttpError | None) -> None:
        if error is not None and not self._socket.is_closing():
            self._socket.write(error.encode())
        # Closing would wait for a client that does not read.
        self._socket.abort() if self._socket.get_write_buffer_size() else self._socket.close()

    def leave(self) -> asyncio.Future[None]:
        """Answer the request that has begun, and disconnect. The future resolves when that is done."""
        self._is_leaving = True
        if self._reading is not None and not self._reading.expired():
            self._reading.reschedule(0)
        elif self._is_idle and not self._is_handling:
            self._socket.close()
        return self._closed

    def abort(self) -> None:
        """Close at once."""
        self._end(None)

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        """Answer malformed HTTP, or a request that has met a bug."""
        if status == 400:
            response = HttpError(
                errors.BadRequest(f"malformed or oversized request: {(message or '')[:100]}")
            ).response()
        else:
            self._resources.log.error("call failed", call="http", traceback="".join(traceback.format_exception(exc)))
            response = HttpError(
                errors.OutcomeUnknown(f"internal error; see the {self._resources.name}'s log")
            ).response()
        response.force_close()
        return response

    async def _respond(self, http: web.BaseRequest) -> web.StreamResponse:
        self._is_idle, self._is_handling, self._ticks_left = False, True, float("inf")
        try:
            response = await self._handle(http)
        except errors.PaxosKVError as error:
            response = HttpError(error).response()
        except HttpError as error:
            response = error.response()
        finally:
            self._is_idle, self._is_handling, self._ticks_left, self._reading = True, False, _IDLE_TICKS, None
            if self._stalls.has_records and not (self._messages and self._host.now() < self._refuses_until):
                self._epoch = self._stalls.epoch
                self._stalls.forget(self._epoch)
        # A client without a login must not keep its place, and the rest of a refused body is no next request.
        is_unwanted = self._is_excess or self._is_leaving or self._host.stopping or not self._session.is_authenticated
        if is_unwanted or not http.content.is_eof():
            response.force_close()
        if isinstance(response.body, bytes) and len(response.body) > _LARGE_BODY_BYTES:
            return await self._send_large(http, response)
        return response

    async def _send_large(self, http: web.BaseRequest, response: web.Response) -> web.StreamResponse:
        """Hand the body to the transport. aiohttp would send a copy, and keep the original until the next request."""
        head = web.StreamResponse(status=response.status, headers=response.headers)
        head.content_length = response.content_length
        if response.keep_alive is False:
            head.force_close()
        with contextlib.suppress(ConnectionError):
            await head.prepare(http)
            if http.method != "HEAD" and self._backlog is not None and not self._socket.is_closing():
                self._backlog.write(cast(bytes, response.body))
            response.body = None
            await http.writer.drain()
        return head

    async def _handle(self, http: web.BaseRequest) -> web.Response:
        self._check_sender(http)
        request = Request(http, self._session, partial(self._read_body, http))
        self._write_timeout_s = None if http.method in ("GET", "HEAD") else request.timeout_s()
        if request.route.needs_login:
            await self._log_in(http.headers.get("Authorization"))
        self._check_open()
        if not request.route.takes and http.body_exists:
            try:
                await self._read_body(http, 0)  # Only its end shows that a chunked body is empty.
            except errors.OutOfLimits, HttpError:
                raise errors.BadRequest("this request takes no body; give its parameters in the URL") from None
        if request.route.name in _WITHOUT_KEYS:
            return await self._call_handler(request)
        return await self._run(request)

    async def _run(self, request: Request) -> web.Response:
        """Apply the rule of `frontends.stalls` to pipelined requests, which would each use up a timeout in an outage.

        aiohttp does not say when a request has arrived, and reads only a few ahead. So the requests that follow a
        failure without a gap count as having waited for it, for a limited time.
        """
        host, keys = self._host, [request.key] if request.key else None
        if (refusal := self._stalls.check(self._epoch, keys)) is not None:
            host.resources.count_request("connection", refusal.status)
            raise error_of(refusal)
        began = host.now()
        try:
            return await self._call_handler(request)
        except (errors.Unavailable, errors.Overloaded, errors.OutcomeUnknown) as error:
            # A caller's own short timeout says nothing about the cluster.
            deadline = began + max(request.timeout_s(), _TIMEOUT_S_MIN)
            is_key_busy = isinstance(error, errors.Unavailable) and error.is_key_busy
            self._stalls.record(KEY_BUSY if is_key_busy else Result(error.status, None, 0), keys, deadline)
            self._refuses_until = host.now() + _REFUSES_S
            raise

    async def _call_handler(self, request: Request) -> web.Response:
        handler = getattr(self._routes, request.route.name)
        if "changed_from" not in request.query and request.route is not LOCK:
            return cast(web.Response, await handler(request))
        try:
            async with asyncio.timeout(0 if self._is_leaving else None) as self._reading:
                return cast(web.Response, await handler(request))
        except TimeoutError:
            raise errors.ShuttingDown(f"the {self._resources.name} is stopping; use another one") from None

    def _check_open(self) -> None:
        """Refuse an abandoned write, and a request for which `_end` has already reported that it changed nothing."""
        if self._socket.is_closing():
            raise errors.BadRequest("the connection is closed")
        if self._write_timeout_s is not None and self._sender.has_abandoned(self._stamp, self._write_timeout_s):
            self._resources.count_request("connection", ABANDONED.status)
            raise error_of(ABANDONED)

    def _check_sender(self, http: web.BaseRequest) -> None:
        if self._is_excess:
            raise errors.Overloaded(
                f"this {self._resources.name} accepts at most {self._resources.clients_max} connections"
            )
        # A browser adds Origin to every write of a page, and to every read whose answer the page could see. A page that
        # embeds a value instead is stopped by the response's headers. "none" stands for the address bar.
        if "Origin" in http.headers or http.headers.get("Sec-Fetch-Site", "none") != "none":
            raise errors.PermissionDenied("web pages may not use this API; call it from your server")
        if not _is_own_host(name := http.headers.get("Host", "localhost"), self._names):
            problem = f"this {self._resources.name} does not serve the host {name[:260]!r}"
            raise HttpError(errors.BadRequest(f"{problem}; allow the name, without a port, by --api-host"), 421)

    async def _log_in(self, authorization: str | None) -> None:
        """A proxy may send several users' requests over one connection, so a login lasts only for the same header."""
        session = self._session
        if authorization != self._authorization or (authorization is not None and not session.user):
            self._authorization = None
            session.log_out()
            if authorization is not None:
                scheme, _, encoded = authorization.partition(" ")
                try:
                    user, password = base64.b64decode(encoded.strip(), validate=True).split(b":", 1)
                except ValueError:
                    scheme = ""
                if scheme.lower() != "basic":
                    raise errors.AuthenticationFailed(_LOGIN)
                await self._host.log_in(session, user.decode(errors="replace"), password)
                self._authorization = authorization
        if (refusal := self._host.check((), session)) is not None:
            self._resources.count_request("login", refusal.status)
            is_anonymous = refusal.status == errors.AuthenticationFailed.status and not session.awaits_first_user
            raise errors.AuthenticationFailed(_LOGIN) if is_anonymous else error_of(refusal)

    async def _read_body(self, http: web.BaseRequest, bytes_max: int) -> bytes:
        codings = {*http.headers.getall("Content-Encoding", ()), *http.headers.getall("Transfer-Encoding", ())}
        if {coding.lower() for coding in codings} - {"identity", "chunked"}:
            raise HttpError(errors.BadRequest("a body is stored as it is, so it cannot be compressed"), 415)
        if "Content-Range" in http.headers:
            raise errors.BadRequest("a value is written as a whole, so it cannot have a Content-Range")
        body, partial_requests = bytearray(), self._resources.partial_requests
        self._ticks_left = _REQUEST_TICKS
        try:
            is_waiting = http.version >= HttpVersion11 and http.headers.get("Expect", "").lower() == "100-continue"
            if is_waiting and (http.content_length or 0) <= bytes_max:
                self._socket.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            while max(http.content_length or 0, len(body)) <= bytes_max:
                if not (chunk := await http.content.readany()):
                    self._check_open()
                    if http.content_length not in (None, len(body)):
                        raise ConnectionError
                    return bytes(body)
                body += chunk
                self._ticks_left = min(self._ticks_left + len(chunk) / _BYTES_PER_TICK, _REQUEST_TICKS)
                partial_requests.record(self._evict, len(body))
        except web.RequestPayloadError, HttpProcessingError, ConnectionError:
            raise errors.BadRequest("the body is malformed or incomplete") from None
        finally:
            self._ticks_left = float("inf")
            partial_requests.record(self._evict, 0)
        raise errors.OutOfLimits(f"the body has more than {bytes_max} bytes")

    def _evict(self) -> None:
        self._end(HttpError(errors.Overloaded(self._resources.partial_requests.reason)))
