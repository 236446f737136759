"""Responses, and the HTTP status of each error."""

from typing import Any, Final

import msgspec
from aiohttp import web

from paxoskv.core import errors
from paxoskv.core.errors import PaxosKVError

VERSION: Final = "Paxoskv-Version"
TTL: Final = "Paxoskv-TTL"
JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"

# A value is user input, so no browser may render it, run it or keep it.
_HEADERS: Final = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Server": "paxoskv",
    "X-Content-Type-Options": "nosniff",
}
_STATUSES: Final[dict[type[PaxosKVError], int]] = {
    errors.BadRequest: 400,
    errors.AuthenticationFailed: 401,
    errors.PermissionDenied: 403,
    errors.ConditionFailed: 409,
    errors.OutOfLimits: 413,
}


class HttpError(Exception):
    """Ends a request. `details` are further fields of the JSON body."""

    def __init__(
        self, error: PaxosKVError, status: int = 0, headers: dict[str, str] | None = None, **details: object
    ) -> None:
        # 503 invites a retry, so it is only for errors that are known to have changed nothing.
        known = [_STATUSES[kind] for kind in type(error).__mro__ if kind in _STATUSES]
        self.status = status or (known[0] if known else 503 if error.retryable else 500)
        self.headers = headers or {}
        if self.status == 503:
            self.headers["Retry-After"] = "1"
        elif self.status == 401:
            self.headers["WWW-Authenticate"] = 'Basic realm="paxoskv", charset="UTF-8"'
        message = str(error).encode(errors="backslashreplace").decode()
        self.body = {"error": error.code, "message": message, "definite": error.definite} | details

    def response(self) -> web.Response:
        """Return the error as JSON."""
        return respond_json(self.body, self.status, self.headers)

    def encode(self) -> bytes:
        """Return a whole response, for a connection that is closed without a complete request."""
        body = _encode(self.body)
        headers = _HEADERS | self.headers | {"Content-Type": JSON, "Content-Length": len(body), "Connection": "close"}
        lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
        return f"HTTP/1.1 {self.status} \r\n{lines}\r\n".encode() + body


class Absent(PaxosKVError):
    """The key does not exist. The native protocol has a status for this, and no error."""

    code = "absent"


def version_headers(version: int) -> dict[str, str]:
    """An absent key has no entity tag, but a script needs its version 0 all the same."""
    return {VERSION: str(version), "ETag": f'"{version}"'} if version else {VERSION: "0"}


def respond(status: int, headers: dict[str, str], body: bytes | None = None, content_type: str = BYTES) -> web.Response:
    """Return a response with the headers that all have."""
    headers = _HEADERS | headers
    if body is not None:
        headers["Content-Type"] = content_type
    return web.Response(status=status, headers=headers, body=body)


def respond_json(body: Any, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """Return JSON, on one line."""
    return respond(status, headers or {}, _encode(body), JSON)


def _encode(body: Any) -> bytes:
    return msgspec.json.encode(body) + b"\n"
