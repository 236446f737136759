"""Finds a request's route, and reads its parameters. Every mistake raises BadRequest or HttpError.

The key is the rest of the path, percent-decoded once and never normalized. Rights are checked on those very bytes, so
no spelling of a path can reach another key than the one that was checked.
"""

import re
from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import unquote_to_bytes

from aiohttp import web

from paxoskv.core.errors import BadRequest
from paxoskv.core.units import DURATION_EXAMPLES, TTL_S_MAX, parse_duration
from paxoskv.frontends.access import Session
from paxoskv.frontends.http.preconditions import Preconditions, parse_version
from paxoskv.frontends.http.responses import HttpError
from paxoskv.frontends.http.schema import ID, KEY, LOCK, ROUTES, Route
from paxoskv.wire.client import TIMEOUT_MS_MAX

_TIMEOUT_S_DEFAULT: Final = 5.0
_WAIT_S_MAX: Final = TIMEOUT_MS_MAX / 1000
_BAD_ESCAPE: Final = re.compile(r"%(?![0-9a-fA-F]{2})")
_INTEGER: Final = re.compile(r"-?[0-9]{1,20}")
_UUID7: Final = re.compile(r"[0-9a-f]{12}7[0-9a-f]{19}")
_BY_PREFIX: Final = {path.removesuffix(KEY): routes for path, routes in ROUTES.items()}
_CONDITIONS: Final = ("If-Match", "If-None-Match")


class Request:
    """A request whose route exists, and has all of its query parameters."""

    def __init__(self, http: web.BaseRequest, session: Session, read_body: Callable[[int], Awaitable[bytes]]) -> None:
        self.session, self.read_body, self._headers = session, read_body, http.headers
        target = http.raw_path if http.raw_path.startswith("/") else http.rel_url.raw_path_qs  # The absolute form.
        path, _, query = target.partition("?")
        parts = path.split("/", 3)
        has_key, rest = len(parts) == 4, parts[-1]
        self.route = _find_route(path[: len(path) - len(rest)] if has_key else path, http.method)
        self.query: dict[str, bytes] = {}
        for pair in filter(None, query.split("&")):
            name, _, value = pair.replace("+", " ").partition("=")
            # Clients remove the path segments "." and "..", even if they are encoded, so the key may be given here too.
            known = [each for each in self.route.parameters if each.islower()] + ["key"] * (has_key and not rest)
            if name == "key" and has_key and rest:
                raise BadRequest("the key is given both in the path and in ?key=; curl -T appends its file's name")
            if name not in known or name in self.query:
                problem = "is given twice" if name in known else f"is unknown; this takes {', '.join(known) or 'none'}"
                raise BadRequest(f"the parameter {name[:40]!r} {problem}")
            self.query[name] = _decode(value)
        self.key = self.query.get("key") or _decode(rest if has_key else "")
        for name in (*_CONDITIONS, ID) if http.method not in ("GET", "HEAD") else ():
            if name in self._headers and name not in self.route.parameters:
                raise BadRequest(f"this route cannot honour {name}" + "; use a check action" * (self.route is not LOCK))

    def _text(self, name: str) -> str | None:
        if name.islower():
            return self.query[name].decode(errors="replace") if name in self.query else None
        return ", ".join(self._headers.getall(name)) if name in self._headers else None

    def flag(self, name: str) -> bool:
        """Read a parameter that is false by default."""
        if (text := self.query.get(name, b"false").lower()) not in (b"true", b"false"):
            raise BadRequest(f"{name} must be true or false")
        return text == b"true"

    def integer(self, name: str, low: int, high: int, default: int) -> int:
        """Read an integer."""
        text = self._text(name)
        if text is not None and not (_INTEGER.fullmatch(text) and low <= int(text) <= high):
            raise BadRequest(f"{name} must be an integer from {low} to {high}")
        return default if text is None else int(text)

    def seconds(self, name: str, default: float, high: float = _WAIT_S_MAX, allows_zero: bool = False) -> float:
        """Read a duration."""
        text = self._text(name)
        seconds = default if text is None else parse_duration(text)
        if allows_zero and seconds == 0:
            return 0
        if seconds is None or (text is not None and not 0 < seconds <= high):
            bounds = f"{'from' if allows_zero else 'above'} 0 and up to {high:.0f} s"
            raise BadRequest(f"{name} must be a duration such as {DURATION_EXAMPLES}, {bounds}")
        return seconds

    def timeout_s(self) -> float:
        """Read the time limit for one operation."""
        return self.seconds("timeout", _TIMEOUT_S_DEFAULT)

    def lifetime_ms(self) -> int | None:
        """Read the TTL, if there is one."""
        return max(1, round(1000 * self.seconds("ttl", 0, TTL_S_MAX))) if "ttl" in self.query else None

    def version(self, name: str) -> int | None:
        """Read a version, which may be written as an entity tag."""
        if (text := self._text(name)) is None:
            return None
        if (version := parse_version(text)) is None:
            raise BadRequest(f"{name} must be one version, such as 42")
        return version

    def preconditions(self) -> Preconditions:
        """Read If-Match and If-None-Match."""
        return Preconditions.parse(*map(self._text, _CONDITIONS))

    def condition(self) -> int | None:
        """Read the condition of a write's first attempt."""
        return self.preconditions().first_condition()

    def retry(self) -> bytes:
        """Read the operation id. A UUIDv7 has its layout: 48 bits of Unix milliseconds, and 80 others.

        The node cannot know whether it has the first copy of a write, so it marks every copy as resent (R1).
        """
        if (text := self._text(ID)) is None:
            return b""
        if not _UUID7.fullmatch(digits := text.strip('"').replace("-", "").lower()):
            raise BadRequest(f"{ID} must be a UUID of version 7, which has a timestamp; GET /v1/id returns one")
        return bytes.fromhex(digits) + b"\1"


def _find_route(prefix: str, method: str) -> Route:
    if (routes := _BY_PREFIX.get(prefix)) is None:
        raise HttpError(BadRequest(f"there is no such route; the routes are {', '.join(ROUTES)}"), 404)
    if (route := routes.get("GET" if method == "HEAD" else method)) is None:
        allowed = ", ".join([*routes, "HEAD"] if "GET" in routes else routes)
        raise HttpError(BadRequest(f"this route takes {allowed}"), 405, {"Allow": allowed})
    return route


def _decode(text: str) -> bytes:
    if _BAD_ESCAPE.search(text):
        raise BadRequest("a % in a URL must begin an escape; write a literal one as %25")
    return unquote_to_bytes(text.encode(errors="surrogateescape"))
