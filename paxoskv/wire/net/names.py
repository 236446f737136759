"""Name resolution on dedicated threads.

asyncio resolves names in its default executor. A hung name server would exhaust that, and block the end of
`asyncio.run`.
"""

import asyncio
import contextlib
import copy
import ipaddress
import socket
import threading
from collections.abc import Iterator


class Name:
    """Resolves one host name. Concurrent callers share a lookup."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._lookup: asyncio.Future[list[str] | OSError] | None = None
        self._known: list[str] = []
        """Addresses from the last successful lookup."""

    @property
    def is_resolving(self) -> bool:
        """Whether the name has no address yet, and a lookup has outlasted its caller."""
        return self._lookup is not None and not self._known

    async def attempts(self, seconds: float) -> Iterator[tuple[str, float]]:
        """Return the addresses to try, best first, each with its share of what is left of `seconds`.

        The lookup gets `seconds` of its own, because a slow one would otherwise leave too little for every attempt.
        If no name server answers, use the last known addresses. Raise OSError if there are none.
        """
        try:
            self._known = await self._addresses(seconds)
        except OSError as error:
            if not isinstance(error, TimeoutError) and error.errno != socket.EAI_AGAIN:
                raise
            if not self._known:
                raise socket.gaierror(socket.EAI_AGAIN, "no name server answers") from None
        return _share_time(self._known, seconds)

    async def _addresses(self, seconds: float) -> list[str]:
        with contextlib.suppress(ValueError):
            return [str(ipaddress.ip_address(self._host))]
        lookup = self._lookup
        if lookup is None:
            lookup = asyncio.get_running_loop().create_future()
            threading.Thread(target=self._look_up, args=(lookup,), name=f"lookup of {self._host}", daemon=True).start()
            self._lookup = lookup  # Set last, because starting the thread can fail.
        elif self._known:
            seconds = 0  # A hung lookup delays only the attempt that started it.
        await asyncio.wait([lookup], timeout=seconds)
        if not lookup.done():
            raise TimeoutError  # The lookup continues for the next caller.
        self._lookup = None
        outcome = lookup.result()
        if isinstance(outcome, OSError):
            raise copy.copy(outcome)  # The shared error must get no traceback, which would form a reference cycle.
        return outcome

    def _look_up(self, lookup: asyncio.Future[list[str] | OSError]) -> None:
        outcome: list[str] | OSError
        try:
            infos = socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
            outcome = list(dict.fromkeys([str(info[4][0]) for info in infos]))
        except OSError as error:
            outcome = copy.copy(error)
        except UnicodeError:
            outcome = socket.gaierror(socket.EAI_NONAME, "invalid host name")
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            lookup.get_loop().call_soon_threadsafe(lookup.set_result, outcome)


def _share_time(hosts: list[str], seconds: float) -> Iterator[tuple[str, float]]:
    """Give each address an equal share of `seconds`, plus its part of the time that earlier ones have not used."""
    loop = asyncio.get_running_loop()
    for index, host in enumerate(hosts):
        began, share_s = loop.time(), seconds / (len(hosts) - index)
        yield host, share_s
        seconds -= min(loop.time() - began, share_s)
