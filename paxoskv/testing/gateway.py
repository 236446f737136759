"""A gateway process in front of a real test cluster."""

from collections.abc import Callable

from paxoskv.tools.local.gateway import LocalGateway


class Gateway:
    """A `paxoskv gateway` process on free loopback ports, from `RealCluster.start_gateway()`.

    Attributes:
        redis_url: The address for Redis clients, as `redis://HOST:PORT`.
        api_url: The URL of the HTTP API, as `http://HOST:PORT`.
    """

    redis_url: str
    api_url: str

    def __init__(self, local: LocalGateway, on_change: Callable[[], None]) -> None:
        """`on_change` is called after the process has ended or started."""
        self._local, self._on_change = local, on_change
        self.redis_url, self.api_url = f"redis://{local.redis}", f"http://{local.api}"

    def kill(self) -> None:
        """Kill the gateway with SIGKILL. The writes in flight may or may not take effect."""
        self._local.kill()
        self._on_change()

    def stop(self) -> None:
        """Stop the gateway with SIGTERM, and wait until it has answered the calls that it has received."""
        self._local.stop()
        self._on_change()

    def restart(self) -> None:
        """Start the gateway again at the same URLs, after killing it if it still runs. Blocks until it listens.

        Raises:
            ConfigurationError: The gateway did not start.
        """
        self.kill()
        self._local.start()
        self._on_change()

    def logs(self) -> str:
        """Return what the gateway has logged, also before a restart."""
        return self._local.log_path.read_text(encoding="utf-8", errors="replace")
