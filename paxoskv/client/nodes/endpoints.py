"""Parsing of endpoint lists."""

import os
from collections.abc import Iterable
from typing import Final

from paxoskv.core.address import Address
from paxoskv.core.errors import BadRequest

ENDPOINTS_VARIABLE: Final = "PAXOSKV_ENDPOINTS"


def given_or_configured(endpoints: str | Iterable[str] | None) -> str | Iterable[str]:
    """Return `endpoints`, or the environment's endpoints if it is None. Raises BadRequest if neither is set."""
    if endpoints is None and not (endpoints := os.environ.get(ENDPOINTS_VARIABLE, "").strip()):
        raise BadRequest(f"give the endpoints, such as '127.0.0.1:7401', or set {ENDPOINTS_VARIABLE}")
    return endpoints


def parse_endpoints(endpoints: str | Iterable[str]) -> list[Address]:
    """Return the distinct addresses in order. Commas and whitespace separate them. Raises BadRequest."""
    given: object = endpoints
    if isinstance(given, bytes) or not isinstance(given, Iterable):
        raise BadRequest(f"endpoints must be a str such as 'host:port,host:port' or an iterable of str, not {given!r}")
    found = []
    for text in [endpoints] if isinstance(endpoints, str) else endpoints:
        if not isinstance(text, str):
            raise BadRequest(f"an endpoint must be a str such as '127.0.0.1:7401', not {text!r}")
        if "@" in text:
            # The text is left out of the message because it may hold a password.
            raise BadRequest("an endpoint cannot have a user name or password; give host:port, such as 127.0.0.1:7401")
        scheme = ""
        for word in text.replace(",", " ").split():
            # A scheme also applies to the addresses after it, so that `paxoskv://a:1,b:2/` may end as any URL does.
            own_scheme, separator, rest = word.rpartition("://")
            scheme = own_scheme + separator or scheme
            try:
                found.append(Address.parse(scheme + rest))
            except ValueError as error:
                raise BadRequest(f"{word!r} is not a valid endpoint; {error}") from None
    if not found:
        raise BadRequest("there must be at least one endpoint, such as 127.0.0.1:7401")
    return list(dict.fromkeys(found))
