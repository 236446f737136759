"""A node's monitoring routes. They are unauthenticated, so none may reveal keys, values or users."""

from importlib import resources
from typing import Final, Protocol

import msgspec

from paxoskv.runtime.families import CONTENT_TYPE
from paxoskv.runtime.monitoring_port import MonitoringServer, serve_body, serve_constant, serve_probe
from paxoskv.server.monitoring import metrics

_SCRIPTS: Final = ("dashboard", "chart", "dom", "format", "health", "load", "nodes", "slots")
_ASSETS: Final = {
    "/": ("index.html", "text/html"),
    "/dashboard.css": ("dashboard.css", "text/css"),
    **{f"/{name}.js": (f"{name}.js", "text/javascript") for name in _SCRIPTS},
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


class HttpServer(MonitoringServer):
    """Serves a node's metrics, probes and dashboard."""

    def __init__(self, source: Source) -> None:
        routes = {
            "/metrics": serve_body(lambda: source.scrape().render(), CONTENT_TYPE),
            "/livez": serve_constant(b"ok\n", "text/plain"),
            "/readyz": serve_probe(source.check_cluster),
            "/readyz/node": serve_probe(source.check_node),
            "/overview.json": serve_body(lambda: msgspec.json.encode(source.overview()), "application/json"),
        }
        static = resources.files("paxoskv.server.monitoring") / "static"
        for path, (name, content_type) in _ASSETS.items():
            routes[path] = serve_constant((static / name).read_bytes(), content_type)
        super().__init__(routes)
