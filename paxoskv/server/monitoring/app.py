"""The HTTP routes. They are read-only and unauthenticated, so none may reveal keys, values or users."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from importlib import resources
from typing import Final, Protocol

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler

from paxoskv.server.monitoring import metrics

CONNECTIONS_MAX: Final = 32
"""Keeps HTTP clients from using up the file descriptors that storage and peers need."""

_SCRIPTS: Final = ("dashboard", "chart", "dom", "format", "health", "load", "nodes", "slots")
_ASSETS: Final = {
    "/": ("index.html", "text/html"),
    "/dashboard.css": ("dashboard.css", "text/css"),
    **{f"/{name}.js": (f"{name}.js", "text/javascript") for name in _SCRIPTS},
}
_HEADERS: Final = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'self'; img-src data:; base-uri 'none'; form-action 'none'",
    "X-Content-Type-Options": "nosniff",
}


class Source(Protocol):
    """The node, as the routes see it."""

    def scrape(self) -> metrics.Scrape:
        """Return the current metrics."""

    def overview(self) -> object:
        """Return the dashboard's data."""

    async def check_cluster(self) -> str | None:
        """Return why some key cannot be served through this node, or None."""

    async def check_node(self) -> str | None:
        """Return why this node should get no requests, or None."""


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


class HttpServer:
    """Serves the routes on the connections that `accept` is asked for."""

    def __init__(self, source: Source) -> None:
        self._source = source
        app = web.Application()
        app.router.add_get("/metrics", self._serve_metrics)
        app.router.add_get("/livez", _serve_constant(b"ok\n", "text/plain"))
        app.router.add_get("/readyz", _serve_probe(source.check_cluster))
        app.router.add_get("/readyz/node", _serve_probe(source.check_node))
        app.router.add_get("/overview.json", self._serve_overview)
        static = resources.files("paxoskv.server.monitoring") / "static"
        for path, (name, content_type) in _ASSETS.items():
            app.router.add_get(path, _serve_constant((static / name).read_bytes(), content_type))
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

    async def _serve_metrics(self, request: web.Request) -> web.Response:
        return await _respond(self._source.scrape().render(), metrics.CONTENT_TYPE)

    async def _serve_overview(self, request: web.Request) -> web.Response:
        return await _respond(msgspec.json.encode(self._source.overview()), "application/json")


def _serve_probe(check: Callable[[], Awaitable[str | None]]) -> Handler:
    async def serve(request: web.Request) -> web.Response:
        problem = await check()
        return await _respond(f"{problem or 'ok'}\n".encode(), "text/plain; charset=utf-8", 503 if problem else 200)

    return serve


def _serve_constant(body: bytes, content_type: str) -> Handler:
    async def serve(request: web.Request) -> web.Response:
        return await _respond(body, f"{content_type}; charset=utf-8")

    return serve


async def _respond(body: bytes, content_type: str, status: int = 200) -> web.Response:
    # Let the engine run between pipelined requests.
    await asyncio.sleep(0)
    return web.Response(body=body, status=status, headers={**_HEADERS, "Content-Type": content_type})
