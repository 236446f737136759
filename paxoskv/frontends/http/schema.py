"""The routes and their parameters. This table both admits requests and yields the OpenAPI document."""

from typing import Any, Final, NamedTuple

from paxoskv.core.numbers import INTEGER_MAX, INTEGER_MIN
from paxoskv.core.scan import PAGE_KEYS_MAX
from paxoskv.frontends.http.responses import BYTES, JSON, TTL, VERSION
from paxoskv.wire.transaction_json import OPS

KEY: Final = "{key}"
ID: Final = "Idempotency-Key"
LIMIT_DEFAULT: Final = 100
WAIT_S_DEFAULT: Final = 25
"""With the reads before and after it, a wait must end before HAProxy's usual 50 s and nginx's 60 s."""
LOCK_TTL_S_DEFAULT: Final = 10
LABEL_BYTES_MAX: Final = 4096
"""Limit on the label of a lock's holder, which each renewal and each fenced write repeats."""

_Json = dict[str, Any]
_TEXT: Final = {"type": "string"}
_FLAG: Final = {"type": "boolean"}
_BINARY: Final = {"type": "string", "format": "binary"}
_DURATION: Final = {"type": "string", "pattern": r"^[0-9]{1,9}(\.[0-9]+)?(ms|s|m|h|d)?$"}
_VERSION: Final = {"type": "string", "pattern": "^[0-9]{1,20}$"}
_TAG: Final = {"type": "string", "pattern": '^"[0-9]{1,20}"$'}
_TAGS: Final = {"type": "string", "examples": ['"42"', "*", '"41", W/"42"']}
_UUID7: Final = {"type": "string", "pattern": "^[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}$"}
# A name with a capital letter is a header.
_PARAMETERS: Final[dict[str, tuple[_Json, str]]] = {
    "timeout": (_DURATION, "Time limit for reaching a quorum. The default is 5 s."),
    "ttl": (_DURATION, "Time to live, such as 30 or 1.5h."),
    "keep_ttl": (_FLAG, "Keep the key's time to live, which a put otherwise removes."),
    "by": ({"type": "integer", "minimum": INTEGER_MIN, "maximum": INTEGER_MAX}, "The amount to add. The default is 1."),
    "changed_from": (_VERSION, "Wait until the key has another version than this. An absent key has version 0."),
    "wait": (_DURATION, f"The longest wait, with changed_from or for a lock. The default is {WAIT_S_DEFAULT} s."),
    "prefix": (_TEXT, "List only the keys that begin with these bytes."),
    "start": (_TEXT, "Skip the keys before this one."),
    "limit": ({"type": "integer", "minimum": 1, "maximum": PAGE_KEYS_MAX}, f"The default is {LIMIT_DEFAULT} keys."),
    "keys_only": (_FLAG, "Leave the values out."),
    "If-Match": (_TAGS, "Require one of these versions, or with * that the key exists."),
    "If-None-Match": (_TAGS, "Require none of these versions, or with * that the key is absent."),
    ID: (_UUID7, "A UUIDv7, as from /v1/id. Repeats of a write with the same id take effect at most once."),
}


def _object(required: str, **properties: _Json) -> _Json:
    return {"type": "object", "required": required.split(), "properties": properties}


def _reference(name: str) -> _Json:
    return {"$ref": f"#/components/schemas/{name}"}


def _list_of(name: str) -> _Json:
    return {"type": "array", "items": _reference(name)}


def _any_of(*types: str) -> _Json:
    return {"type": list(types)}


# Keys and values that are not UTF-8 are in the fields that end in _base64.
_ITEM: Final = {"key": _TEXT, "key_base64": _TEXT, "value": _TEXT, "value_base64": _TEXT, "version": _VERSION}
_PAGE: Final = _object(
    "items next",
    items=_list_of("Item"),
    next={"type": ["string", "null"], "description": "The path and query of the next page."},
)
_ACTION_FIELDS: Final[dict[str, _Json]] = {
    **dict.fromkeys(["key", "suffix", "ttl"], _any_of("string", "number")),
    **dict.fromkeys(["key_base64", "suffix_base64"], _TEXT),
    **dict.fromkeys(["value", "expected"], _any_of("string", "number", "null")),
    **dict.fromkeys(["value_base64", "expected_base64"], _any_of("string", "null")),
    **dict.fromkeys(["version", "if_version", "by"], _any_of("string", "integer")),
    **dict.fromkeys(["exists", "keep_ttl"], _FLAG),
}


def _describe_action() -> _Json:
    """Describe the fields that the parser takes. One object for all ops suits more code generators than a union."""
    uses: dict[str, list[str]] = {"key": ["every op (required)"]}
    for op, (_, required, optional) in OPS.items():
        for name in required + optional:
            uses.setdefault(name, []).append(f"{op} (required)" if name in required else op)
    fields: _Json = {}
    for name, ops in uses.items():
        fields[name] = _ACTION_FIELDS[name] | {"description": f"For {', '.join(ops)}."}
        if (encoded := f"{name}_base64") in _ACTION_FIELDS:
            fields[encoded] = _ACTION_FIELDS[encoded] | {"description": f"Instead of {name}, for any bytes."}
    return _object("op", op=_reference("Op"), **fields)


_ACTIONS: Final = _list_of("Action") | {
    "description": "The actions, as described by `paxoskv txn --help`.",
    "examples": [[{"op": "check", "key": "a", "exists": False}, {"op": "put", "key": "a", "value": "1", "ttl": 60}]],
}
_RESULT: Final = _object(
    "op version",
    op=_reference("Op"),
    **_ITEM | {"value": _any_of("string", "integer", "null") | {"description": "For get, swap and incr."}},
    found=_FLAG | {"description": "For get, swap, delete, expire and persist: whether the key existed."},
    length={"type": "integer", "description": "For append: the value's new length."},
)
_RESULTS: Final = _object("results", results=_list_of("ActionResult"))
_GRANT: Final = _object(
    "token valid_for check renew release",
    token=_VERSION | {"description": "The fencing token. It exceeds those of all earlier holders."},
    valid_for={"type": "number", "description": "The seconds for which the lock was still valid when this was sent."},
    check=_reference("Action"),
    renew=_list_of("Action") | {"description": "The transaction that restarts the lock's time to live."},
    release=_list_of("Action") | {"description": "The transaction that releases the lock."},
)
_ERROR: Final = _object(
    "error message definite",
    error=_TEXT | {"description": "The native error code."},
    message=_TEXT,
    definite=_FLAG | {"description": "Whether this request is known to have changed nothing."},
    version=_VERSION,
    action={"type": "integer", "description": "The position of the action that has failed."},
    key=_TEXT,
    key_base64=_TEXT,
)
# A generated client names its classes after these.
_SCHEMAS: Final = {
    "Action": _describe_action(),
    "ActionResult": _RESULT,
    "Error": _ERROR,
    "Item": _object("version", **_ITEM, ttl={"type": "number"}),
    "Op": {"type": "string", "enum": list(OPS)},
}


class Route(NamedTuple):
    """One method on one path. `name` is its handler in `routes`."""

    name: str
    summary: str
    parameters: list[str]
    statuses: tuple[int, ...]
    returns: tuple[str, _Json] | None = None
    takes: tuple[str, _Json] | None = None
    needs_login: bool = True


_WRITE: Final = ["If-Match", "If-None-Match", ID, "timeout"]
_READ: Final = ["If-Match", "If-None-Match", "changed_from", "wait", "timeout"]
_LIST: Final = ["prefix", "start", "limit", "keys_only", "timeout"]
LOCK: Final = Route("lock", "Wait for a lock, and take it", ["ttl", "wait"], (200,), (JSON, _GRANT), (BYTES, _BINARY))
"""Only a gateway serves this route."""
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
    f"/v1/lock/{KEY}": {"POST": LOCK},
    "/v1/id": {"GET": Route("id", f"Get a new value for {ID}", [], (200,), ("text/plain", _UUID7))},
    "/v1/health": {
        "GET": Route("health", "Check that this node can serve", [], (200,), ("text/plain", _TEXT), needs_login=False)
    },
    "/v1/openapi.json": {"GET": Route("openapi", "Get this document", [], (200,), (JSON, {"type": "object"}))},
}


def openapi_document(has_locks: bool = False) -> _Json:
    """Describe the API in OpenAPI 3.1."""
    return {
        "openapi": "3.1.0",
        "info": {"title": "paxoskv", "version": "1"},
        "paths": {
            path: {method.lower(): _describe(path, route) for method, route in routes.items()}
            for path, routes in ROUTES.items()
            if has_locks or LOCK not in routes.values()
        },
        "security": [{}, {"user": []}],
        "components": {"securitySchemes": {"user": {"type": "http", "scheme": "basic"}}, "schemas": _SCHEMAS},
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
    if KEY in path and route is not LOCK:
        success["headers"] = {"ETag": {"schema": _TAG}, VERSION: {"schema": _VERSION}, TTL: {"schema": _DURATION}}
    responses = {str(status): success | content(route.returns if status == 200 else None) for status in route.statuses}
    error = content((JSON, _reference("Error")))
    responses["4XX"] = {"description": "The request was refused, its key is absent, or its condition failed"} | error
    responses["500"] = {"description": "The write may have taken effect"} | error
    responses["503"] = {"description": "The request changed nothing, and may succeed later or elsewhere"} | error
    body = {"requestBody": content(route.takes) | {"required": route.takes[0] == JSON}} if route.takes else {}
    return {
        "operationId": route.name,
        "summary": route.summary,
        "parameters": parameters,
        "responses": responses,
        **({} if route.needs_login else {"security": []}),
    } | body
