"""TCP addresses, parsed the same way in files, flags and client calls."""

import ipaddress
from typing import NamedTuple

_NOT_IN_HOSTS = frozenset(" /[]@")
_FORMAT = "it must be host:port, such as 127.0.0.1:7401"


class Address(NamedTuple):
    """A TCP address. Clients sort addresses to agree on each key's coordinator."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can connect. Any host name but `localhost` could point anywhere tomorrow."""
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host.lower() == "localhost"

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse `host:port` or `[ipv6]:port`, optionally as a paxoskv://, tcp:// or redis:// URL. Raises ValueError."""
        host, _, port = _strip_url(text.strip()).rpartition(":")
        bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
        is_number = port.isascii() and port.isdecimal() and len(port) <= 5
        if not _is_host(bare) or not is_number or not 0 < int(port) < 65536:
            raise ValueError(_FORMAT)
        return cls(bare, int(port))


def unmap(host: str) -> str:
    """Return a socket's IP address as users know it. A port on `[::]` reports IPv4 addresses as ::ffff:10.0.0.1."""
    return host.removeprefix("::ffff:") if "." in host else host


def _strip_url(text: str) -> str:
    """Return the host:port part of a URL. Other text is returned unchanged."""
    scheme, separator, rest = text.lower().partition("://")
    if not separator:
        return text
    if scheme not in ("paxoskv", "tcp", "redis"):
        raise ValueError(f"{scheme}:// is not supported: {_FORMAT}, or a paxoskv://, tcp:// or redis:// URL")
    if rest.partition("/")[2] not in ("", "0") or "?" in rest:
        raise ValueError(f"a URL cannot have options, a path or a database other than 0: {_FORMAT}")
    return text.split("/")[2]


def _is_host(host: str) -> bool:
    """Whether this is a well-formed host name or IP address. It is not resolved."""
    try:
        if ":" in host:
            ipaddress.ip_address(host.partition("%")[0])
        host.encode("idna")
    except ValueError:
        return False
    return bool(host) and host.isprintable() and not _NOT_IN_HOSTS & set(host)
