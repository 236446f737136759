"""Binds a process's ports, keeps them on the addresses of their host names, and explains why binding failed."""

import asyncio
import contextlib
import errno
import ipaddress
import os
import resource
import socket
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError
from paxoskv.runtime.logs import Log
from paxoskv.runtime.loops import fallback_reason
from paxoskv.wire.net.names import Name

BURST: Final = 64
"""Maximum number of connections that a port accepts at once. Their setup and TLS handshakes delay other requests."""
SMALL_BURST: Final = 4
"""The burst of the peer and monitoring ports, which drop the oldest of 32 unfinished connections. It leaves each one
eight loop iterations to finish."""
_BACKLOG: Final = 1024
_LOOKUP_INTERVAL_S: Final = 5.0


class Port:
    """A listening port. If its address has a host name, it also listens wherever that name points later.

    A name server can be slow, down or wrong, so a lookup only ever adds sockets. One is closed only when this machine
    no longer has its address.

    libuv accepts one connection per loop iteration, and a busy node's iterations are long, so the clients of a failed
    node would queue at the survivors. Whenever libuv accepts one, the port therefore also takes a burst of those that
    wait behind it, unless the process uses half of its file descriptors. asyncio's own loop needs no help: it accepts
    up to the listen backlog in each iteration.
    """

    def __init__(
        self,
        address: Address,
        factory: Callable[[], asyncio.Protocol],
        what: str,
        log: Log,
        on_new_address: Callable[[Address], None] = lambda address: None,
        burst: int = BURST,
    ) -> None:
        """`what` names the port in errors and in the log. `on_new_address` gets each address bound after `open`."""
        self._address = address
        self._factory = factory
        self._what = what
        self._log = log
        self._on_new_address = on_new_address
        self._burst = burst
        self._adopting: set[asyncio.Task[None]] = set()
        self._servers: dict[asyncio.Server, list[Address]] = {}
        self._following: asyncio.Task[None] | None = None
        self._unusable: set[str] = set()
        """The name's addresses that could not be bound. Each is logged once."""

    @property
    def bound(self) -> list[Address]:
        """The addresses of the listening sockets."""
        return [address for addresses in self._servers.values() for address in addresses]

    async def open(self) -> None:
        """Start listening. Raises ConfigurationError."""
        await self._bind(self._address)
        if self._address.host != "localhost" and not _is_ip_address(self._address.host):
            self._following = asyncio.create_task(self._follow_name())

    def close(self) -> None:
        """Stop accepting connections. Those that are open stay so."""
        if self._following is not None:
            self._following.cancel()
        while self._servers:
            self._servers.popitem()[0].close()

    async def _bind(self, address: Address) -> None:
        server = await listen(address, self._factory if fallback_reason() else self._accept_burst, self._what)
        if not server.sockets:
            # The event loop silently skips an address for which it cannot make a socket.
            server.close()
            raise ConfigurationError(
                f"the {self._what} port {address} cannot be listened on: no socket could be made; check that this "
                "machine supports the IP version, and the limit on open files"
            )
        self._servers[server] = [Address(*each.getsockname()[:2]) for each in server.sockets]

    def _accept_burst(self) -> asyncio.Protocol:
        """Return the protocol for the connection that libuv has accepted, and accept the rest of a burst."""
        for connection in islice(self._accept_waiting(), self._burst - 1):
            task = asyncio.create_task(self._adopt(connection))
            self._adopting.add(task)
            task.add_done_callback(self._adopting.discard)
        return self._factory()

    def _accept_waiting(self) -> Iterator[socket.socket]:
        # Connection limits see a burst two iterations late, when it could have taken the files that storage needs. The
        # kernel assigns the lowest free descriptor, so a burst ends once it gets one from the upper half.
        descriptor_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2
        for each in [each for server in self._servers for each in server.sockets]:
            # Usually the error is that no connection waits. libuv handles a lasting one, such as EMFILE.
            with contextlib.suppress(OSError), each.dup() as listener:
                newest = listener
                while newest.fileno() < descriptor_max:
                    newest = listener.accept()[0]
                    yield newest

    async def _adopt(self, connection: socket.socket) -> None:
        if not self._servers:
            connection.close()
            return
        try:
            await asyncio.get_running_loop().connect_accepted_socket(self._factory, connection)
        except OSError:
            connection.close()

    async def _follow_name(self) -> None:
        name = Name(self._address.host)
        while True:
            await asyncio.sleep(_LOOKUP_INTERVAL_S)
            # RuntimeError means that the lookup's thread could not be started.
            with contextlib.suppress(OSError, RuntimeError):
                await self._move_to([host for host, _ in await name.attempts(_LOOKUP_INTERVAL_S)])

    async def _move_to(self, hosts: list[str]) -> None:
        self._unusable.intersection_update(hosts)
        for host in hosts:
            address = Address(host, self._address.port)
            if address in self.bound:
                continue
            try:
                if ipaddress.ip_address(host).is_unspecified:
                    # Name servers answer this for a name that they block.
                    raise ConfigurationError(f"{address} would open the {self._what} port on every interface")
                await self._bind(address)
            except ConfigurationError as error:
                # The address may be assigned later than the name, so the next lookup tries again.
                if host not in self._unusable:
                    self._unusable.add(host)
                    self._log.warning("cannot listen on a new address", name=self._address.host, error=str(error))
            else:
                self._unusable.discard(host)
                self._close_stale(hosts)
                self._log.warning("listening on a new address", port=self._what, name=self._address.host, bound=address)
                self._on_new_address(address)

    def _close_stale(self, hosts: list[str]) -> None:
        for server, addresses in list(self._servers.items()):
            if all([each.host not in hosts and _has_left_machine(each.host) for each in addresses]):
                del self._servers[server]
                server.close()


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _has_ipv6() -> bool:
    try:
        socket.socket(socket.AF_INET6).close()
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            raise
        return False
    return True


def _has_left_machine(host: str) -> bool:
    """Whether the kernel says that no interface has this IP address."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


async def listen(address: Address, factory: Callable[[], asyncio.Protocol], what: str) -> asyncio.Server:
    """Listen on an address. `what` names the port in errors. Raises ConfigurationError."""
    loop = asyncio.get_running_loop()
    try:
        if address.host == "::" and socket.has_dualstack_ipv6():
            # asyncio would listen on IPv6 only.
            both = socket.create_server(address, family=socket.AF_INET6, dualstack_ipv6=True)
            # asyncio's own loop turns Nagle's algorithm off only if the socket's `proto` is IPPROTO_TCP.
            both = socket.socket(proto=socket.IPPROTO_TCP, fileno=both.detach())
            return await loop.create_server(factory, sock=both, backlog=_BACKLOG)
        # `[::]` means all addresses, so that one image or file also fits a kernel without IPv6.
        host = "0.0.0.0" if address.host == "::" and not _has_ipv6() else address.host
        return await loop.create_server(factory, host, address.port, backlog=_BACKLOG)
    except OSError as error:
        setting = ("" if what in ("http", "redis") else f"listen_{what} in cluster.toml, or ") + f"--listen-{what}"
        # Resolver error codes are not errno values.
        if isinstance(error, socket.gaierror):
            wait = "start it again when a name server answers, or " if error.errno == socket.EAI_AGAIN else ""
            raise ConfigurationError(
                f"the {what} port {address} cannot be listened on: {error.strerror}; {wait}give an address of this "
                f"machine with {setting}"
            ) from None
        reason = os.strerror(error.errno) if error.errno else error.strerror or str(error)
        remedy = {
            errno.EADDRINUSE: "stop what uses it, or give another address",
            errno.EADDRNOTAVAIL: f"behind NAT, set the address to bind with {setting}",
        }
        raise ConfigurationError(
            f"the {what} port {address} cannot be listened on: {reason}; "
            + remedy.get(error.errno or 0, "give another address")
        ) from None
