"""The monitoring port of a node or gateway. It is read-only and unauthenticated."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

CONNECTIONS_MAX: Final = 32
"""Keeps HTTP clients from using up the file descriptors that storage and peers need."""

_HEADERS: Final = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'self'; img-src data:; base-uri 'none'; form-action 'none'",
    "X-Content-Type-Options": "nosniff",
}


class _NewConnection(asyncio.Protocol):
    """Applies the connection limit. A protocol factory cannot, because it runs before the rest of its burst counts."""

    def __init__(self, server: web.Server) -> None:
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        others = [each.transport for each in self._server.connections if each.transport is not None]
        for other in others[: 1 - CONNECTIONS_MAX]:
            other.abort()
        handler = self._server()
        transport.set_protocol(handler)
        handler.connection_made(transport)


class MonitoringServer:
    """Serves GET routes on the connections that `accept` is asked for."""

    def __init__(self, routes: Mapping[str, Handler]) -> None:
        app = web.Application()
        for path, handler in routes.items():
            app.router.add_get(path, handler)
        # aiohttp would write a traceback for each malformed request, and block the node if the log is blocked.
        logger = logging.Logger(__name__)
        logger.addHandler(logging.NullHandler())
        self._runner = web.AppRunner(app, access_log=None, logger=logger, shutdown_timeout=0.1, auto_decompress=False)

    async def start(self) -> None:
        """Prepare to accept connections."""
        await self._runner.setup()

    def accept(self) -> asyncio.Protocol:
        """Return the protocol for a new connection. At the limit the oldest is closed, so probes always get through."""
        server = self._runner.server
        assert server is not None
        return _NewConnection(server)

    async def close(self) -> None:
        """Close all connections."""
        await self._runner.cleanup()


def serve_probe(check: Callable[[], Awaitable[str | None]]) -> Handler:
    """Return a route that fails while `check` reports a problem."""

    async def serve(request: web.Request) -> web.Response:
        problem = await check()
        return await _respond(f"{problem or 'ok'}\n".encode(), "text/plain; charset=utf-8", 503 if problem else 200)

    return serve


def serve_body(render: Callable[[], bytes], content_type: str) -> Handler:
    """Return a route that answers with what `render` returns."""

    async def serve(request: web.Request) -> web.Response:
        return await _respond(render(), content_type)

    return serve


def serve_constant(body: bytes, content_type: str) -> Handler:
    """Return a route that answers with this text."""
    return serve_body(lambda: body, f"{content_type}; charset=utf-8")


async def _respond(body: bytes, content_type: str, status: int = 200) -> web.Response:
    # Let the engine run between pipelined requests.
    await asyncio.sleep(0)
    return web.Response(body=body, status=status, headers={**_HEADERS, "Content-Type": content_type})
