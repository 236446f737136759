"""From a host's name to its addresses, for an event loop that must not wait for a name server.

asyncio looks names up in the threads that `asyncio.to_thread` and the application use, too. A name server that hangs
would take them all, and hold up the end of `asyncio.run` besides.
"""

import asyncio
import contextlib
import ipaddress
import socket
import threading
from collections.abc import Iterator


class Name:
    """One host's. Of all that want to know its addresses, one asks."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._lookup: asyncio.Future[list[str]] | None = None
        self._known: list[str] = []
        """What it had when a name server last answered."""

    async def attempts(self, seconds: float) -> Iterator[tuple[str, float]]:
        """Its addresses, best first and at least one, each with its share of what is left of the time when it is taken:
        the first may lead nowhere, as where only half of a network speaks IPv6.

        While no name server answers, they are those that it had before. Raises OSError when there are none.
        """
        loop = asyncio.get_running_loop()
        end = loop.time() + seconds
        try:
            self._known = await self._addresses(seconds)
        except OSError as error:
            if not isinstance(error, TimeoutError) and error.errno != socket.EAI_AGAIN:
                raise
            if not self._known:
                raise socket.gaierror(socket.EAI_AGAIN, "no name server answers") from None
        hosts = self._known
        return ((host, max(end - loop.time(), seconds / 4) / (len(hosts) - index)) for index, host in enumerate(hosts))

    async def _addresses(self, seconds: float) -> list[str]:
        with contextlib.suppress(ValueError):
            return [str(ipaddress.ip_address(self._host))]
        lookup = self._lookup
        if lookup is None:
            lookup = asyncio.get_running_loop().create_future()
            threading.Thread(target=self._look_up, args=(lookup,), name=f"lookup of {self._host}", daemon=True).start()
            self._lookup = lookup  # Not before: there may be no thread to be had.
        await asyncio.wait([lookup], timeout=seconds)
        if not lookup.done():
            raise TimeoutError  # It goes on, for who asks next.
        self._lookup = None
        return lookup.result()

    def _look_up(self, lookup: "asyncio.Future[list[str]]") -> None:
        found: list[str] = []
        error: OSError | None = None
        try:
            infos = socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
            found = list(dict.fromkeys([str(info[4][0]) for info in infos]))
        except OSError as failure:
            error = failure
        except UnicodeError:
            error = socket.gaierror(socket.EAI_NONAME, "it is no name of a host")

        def tell() -> None:
            if error is None:
                lookup.set_result(found)
            else:
                lookup.set_exception(error)
                lookup.exception()  # Nobody may be waiting for it any more.

        with contextlib.suppress(RuntimeError):  # The loop is closed.
            lookup.get_loop().call_soon_threadsafe(tell)
