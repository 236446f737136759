"""Binds a node's ports, and explains why that failed."""

import asyncio
import errno
import ipaddress
import os
import socket
from collections.abc import Callable, Sequence
from typing import Final

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError
from paxoskv.server.config import ClusterConfig

_BACKLOG: Final = 1024


def is_loopback_only(config: ClusterConfig, number: int, bound: Sequence[Address]) -> bool:
    """Whether this node's host name resolves only to loopback, as on Debian, while its peers are on other hosts."""
    name = config.node(number).listen_peer.host
    return (
        name not in ("localhost", *[address.host for address in bound])
        and all([ipaddress.ip_address(address.host).is_loopback for address in bound])
        and any([node.peer.host != name for node in config.nodes.values()])
    )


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
        return await loop.create_server(factory, address.host, address.port, backlog=_BACKLOG)
    except OSError as error:
        setting = f"--listen-{what}" if what == "http" else f"listen_{what} in cluster.toml, or --listen-{what}"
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
