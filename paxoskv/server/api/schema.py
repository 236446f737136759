"""The routes and their parameters. This table both admits requests and yields the OpenAPI document."""

from typing import Any, Final, NamedTuple

from paxoskv.core.numbers import INTEGER_MAX, INTEGER_MIN
from paxoskv.core.scan import PAGE_KEYS_MAX
from paxoskv.server.api.responses import BYTES, JSON, TTL, VERSION

KEY: Final = "{key}"
ID: Final = "Idempotency-Key"
LIMIT_DEFAULT: Final = 100

_Json = dict[str, Any]
_TEXT: Final = {"type": "string"}
_FLAG: Final = {"type": "boolean"}
_BINARY: Final = {"type": "string", "format": "binary"}
_DURATION: Final = {"type": "string", "pattern": r"^[0-9]{1,9}(\.[0-9]+)?(ms|s|m|h|d)?$"}
_VERSION: Final = {"type": "string", "pattern": "^[0-9]{1,20}$"}
_TAG: Final = {"type": "string", "pattern": r'^(\*|"[0-9]{1,20}"|[0-9]{1,20})$'}
_UUID7: Final = {"type": "string", "pattern": "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}$"}
# A name with a capital letter is a header.
_PARAMETERS: Final[dict[str, tuple[_Json, str]]] = {
    "timeout": (_DURATION, "Time limit for reaching a quorum. The default is 5 s."),
    "ttl": (_DURATION, "Time to live, such as 30 or 1.5h."),
    "keep_ttl": (_FLAG, "Keep the key's time to live, which a put otherwise removes."),
    "by": ({"type": "integer", "minimum": INTEGER_MIN, "maximum": INTEGER_MAX}, "The amount to add. The default is 1."),
    "changed_from": (_VERSION, "Wait until the key has another version than this. An absent key has version 0."),
    "wait": (_DURATION, "With changed_from: answer after this time in any case. The default is 60 s."),
    "prefix": (_TEXT, "List only the keys that begin with these bytes."),
    "start": (_TEXT, "Skip the keys before this one."),
    "limit": ({"type": "integer", "minimum": 1, "maximum": PAGE_KEYS_MAX}, f"The default is {LIMIT_DEFAULT} keys."),
    "keys_only": (_FLAG, "Leave the values out."),
    "If-Match": (_TAG, "Require this version, or with * that the key exists."),
    "If-None-Match": (_TAG, "With *, require that the key is absent. A read also takes a version."),
    ID: (_UUID7, "A UUIDv7, as from /v1/id. Repeats of a write with the same id take effect at most once."),
}


def _object(required: str, **properties: _Json) -> _Json:
    return {"type": "object", "required": required.split(), "properties": properties}


# Keys and values that are not UTF-8 are in the fields that end in _base64.
_ITEM: Final = {"key": _TEXT, "key_base64": _TEXT, "value": _TEXT, "value_base64": _TEXT, "version": _VERSION}
_PAGE: Final = _object(
    "items next",
    items={"type": "array", "items": _object("version", **_ITEM, ttl={"type": "number"})},
    next={"type": ["string", "null"], "description": "The path and query of the next page."},
)
_OP: Final = {"enum": ["check", "get", "put", "delete", "cas", "incr", "append", "swap", "expire", "persist"]}
_ACTIONS: Final = {
    "type": "array",
    "description": "The actions, as described by `paxoskv txn --help`.",
    "items": _object("op", op=_OP, key=_TEXT),
    "examples": [[{"op": "check", "key": "a", "exists": False}, {"op": "put", "key": "a", "value": "1", "ttl": 60}]],
}
_RESULTS: Final = _object(
    "results", results={"type": "array", "items": _object("op version", op=_OP, version=_VERSION)}
)
_ERROR: Final = _object(
    "error message definite",
    error=_TEXT | {"description": "The native error code."},
    message=_TEXT,
    definite=_FLAG | {"description": "Whether this request is known to have changed nothing."},
    version=_VERSION,
    action={"type": "integer"},
)


class Route(NamedTuple):
    """One method on one path. `name` is its handler in `routes`."""

    name: str
    summary: str
    parameters: list[str]
    statuses: tuple[int, ...]
    returns: tuple[str, _Json] | None = None
    takes: tuple[str, _Json] | None = None


_WRITE: Final = ["If-Match", "If-None-Match", ID, "timeout"]
_READ: Final = ["If-Match", "If-None-Match", "changed_from", "wait", "timeout"]
_LIST: Final = ["prefix", "start", "limit", "keys_only", "timeout"]
ROUTES: Final[dict[str, dict[str, Route]]] = {
    f"/v1/kv/{KEY}": {
        "GET": Route("get", "Read a key, or wait for it to change", _READ, (200, 304), (BYTES, _BINARY)),
        "PUT": Route("put", "Set a key", ["ttl", "keep_ttl", *_WRITE], (201, 204), takes=(BYTES, _BINARY)),
        "DELETE": Route("delete", "Delete a key", _WRITE, (204,)),
    },
    f"/v1/incr/{KEY}": {"POST": Route("incr", "Add to a counter", ["by", "ttl", *_WRITE], (200,), (BYTES, _BINARY))},
    "/v1/keys": {"GET": Route("list", "List keys in byte order, one page at a time", _LIST, (200,), (JSON, _PAGE))},
    "/v1/txn": {
        "POST": Route("txn", "Apply all actions or none", [ID, "timeout"], (200,), (JSON, _RESULTS), (JSON, _ACTIONS))
    },
    "/v1/id": {"GET": Route("id", f"Get a new value for {ID}", [], (200,), ("text/plain", _UUID7))},
    "/v1/openapi.json": {"GET": Route("openapi", "Get this document", [], (200,), (JSON, {"type": "object"}))},
}


def openapi_document() -> _Json:
    """Describe the API in OpenAPI 3.1."""
    return {
        "openapi": "3.1.0",
        "info": {"title": "paxoskv", "version": "1"},
        "paths": {
            path: {method.lower(): _describe(path, route) for method, route in routes.items()}
            for path, routes in ROUTES.items()
        },
        "security": [{}, {"user": []}],
        "components": {"securitySchemes": {"user": {"type": "http", "scheme": "basic"}}, "schemas": {"Error": _ERROR}},
    }


def _describe(path: str, route: Route) -> _Json:
    def content(body: tuple[str, _Json] | None) -> _Json:
        return {"content": {body[0]: {"schema": body[1]}}} if body else {}

    parameters: list[_Json] = [
        {"name": name, "in": "header" if name[0].isupper() else "query", "schema": schema, "description": text}
        for name in route.parameters
        for schema, text in [_PARAMETERS[name]]
    ]
    success: _Json = {"description": "Success"}
    if KEY in path:
        parameters.append({"name": "key", "in": "path", "required": True, "schema": _TEXT | {"minLength": 1}})
        success["headers"] = {"ETag": {"schema": _TAG}, VERSION: {"schema": _VERSION}, TTL: {"schema": _DURATION}}
    responses = {str(status): success | content(route.returns if status == 200 else None) for status in route.statuses}
    error = content((JSON, {"$ref": "#/components/schemas/Error"}))
    responses["4XX"] = {"description": "The request was refused, its key is absent, or its condition failed"} | error
    responses["500"] = {"description": "The write may have taken effect"} | error
    responses["503"] = {"description": "The request changed nothing, and may succeed later or elsewhere"} | error
    body = {"requestBody": content(route.takes)} if route.takes else {}
    return {
        "operationId": route.name,
        "summary": route.summary,
        "parameters": parameters,
        "responses": responses,
    } | body
