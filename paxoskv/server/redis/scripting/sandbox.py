"""Runs one script in a new Lua state, with limits on instructions and memory.

Lua cannot interrupt its C functions, such as pattern matching. The caller must limit the CPU time of the process.
"""

import random
from collections.abc import Callable
from functools import cache
from hashlib import sha1
from importlib.resources import files
from io import BytesIO
from typing import Any, Final, NoReturn

from lupa.lua51 import LuaError, LuaRuntime

from paxoskv.server.redis.scripting import cjson, resp

INSTRUCTIONS_MAX: Final = 20_000_000
MEMORY_BYTES_MAX: Final = 64 * 1024 * 1024

RunCommand = Callable[[list[bytes]], bytes]
"""Executes a command and returns its RESP2 reply. May raise Aborted."""


class Aborted(Exception):
    """All effects of the script must be discarded. The message is an error reply."""


def check_syntax(source: bytes) -> bytes | None:
    """Return an error reply if the script does not compile."""
    status, result, _ = _new_state().execute(_prelude(), source)
    return _syntax_error(result) if status == b"syntax" else None


def run_script(source: bytes, keys: list[bytes], arguments: list[bytes], run: RunCommand, protocol: int) -> bytes:
    """Return the script's encoded reply, which may be an error. Raises Aborted."""
    lua = _new_state()
    # The generator belongs to the C library, so an earlier script's seed would outlive its Lua state.
    lua.globals()[b"math"][b"randomseed"](random.getrandbits(31))
    api = _Api(lua, run)
    try:
        status, result, line = lua.execute(
            _prelude(), source, lua.table_from(keys), lua.table_from(arguments), api, api.null, INSTRUCTIONS_MAX
        )
        if status == b"ok":
            return resp.encode(api.restore_precision(result), protocol)
    except (LuaError, MemoryError, RecursionError) as error:
        raise Aborted("ERR the script exceeded its memory limit, or its reply is nested too deeply") from error
    finally:
        # This cycle passes through Lua, where Python's garbage collector cannot see it.
        api.lua = api.null = None
    if status == b"abort":
        raise Aborted(result.decode("latin-1"))
    if status == b"syntax":
        return _syntax_error(result)
    return resp.line(b"-", b"%b script: %b, on @user_script:%d." % (result, _sha1hex(source), line))


def _new_state() -> Any:
    return LuaRuntime(
        encoding=None,
        register_eval=False,
        register_builtins=False,
        unpack_returned_tuples=True,
        attribute_filter=_deny_attribute,
        max_memory=MEMORY_BYTES_MAX,
    )


def _deny_attribute(_target: object, _name: object, _is_setting: bool) -> NoReturn:
    raise AttributeError("scripts have no access to Python")


@cache
def _prelude() -> bytes:
    """Return sandbox.lua as bytecode, which loads faster than its source."""
    source = files("paxoskv.server.redis.scripting").joinpath("sandbox.lua").read_bytes()
    return bytes(_new_state().execute(b"return string.dump(assert(loadstring(..., '@sandbox')))", source))


def _syntax_error(message: bytes) -> bytes:
    return resp.line(b"-", b"ERR Error compiling script (new function): " + message)


def _sha1hex(text: bytes) -> bytes:
    return sha1(text, usedforsecurity=False).hexdigest().encode()


class _Api:
    """The functions that sandbox.lua reaches through `call_host`."""

    def __init__(self, lua: Any, run: RunCommand) -> None:
        self.lua = lua
        self.null = lua.eval(b"newproxy()")
        self._run = run
        self._last_integer = 0

    def __call__(self, name: bytes, *arguments: Any) -> tuple[bytes, object]:
        try:
            return b"ok", self._call(arguments) if name == b"call" else self._convert(name, arguments)
        except Aborted as error:
            return b"abort", str(error).encode("latin-1")
        except ValueError as error:
            return b"error", str(error).encode()

    def restore_precision(self, result: object) -> object:
        """Undo Lua's rounding of a 64-bit counter that the script returns unchanged."""
        return self._last_integer if type(result) in (int, float) and result == float(self._last_integer) else result

    def _call(self, arguments: tuple[Any, ...]) -> object:
        if not arguments:
            reply = b"-ERR Please specify at least one argument for this redis lib call\r\n"
        elif any(type(each) not in (bytes, int, float) for each in arguments):
            reply = b"-ERR Lua redis lib command arguments must be strings or integers\r\n"
        else:
            reply = self._run([each if type(each) is bytes else b"%.17g" % each for each in arguments])
        if reply.startswith(b":"):
            self._last_integer = int(reply[1:])
        return resp.decode(self.lua, BytesIO(reply))

    def _convert(self, name: bytes, arguments: tuple[Any, ...]) -> object:
        if len(arguments) != 1:
            raise ValueError("wrong number of arguments")
        value = arguments[0]
        if name == b"encode":
            return cjson.encode(value)
        if type(value) in (int, float):
            value = b"%.14g" % value
        if type(value) is not bytes:
            raise ValueError(f"bad argument #1 to '{name.decode()}' (string expected)")
        return cjson.decode(self.lua, value, self.null) if name == b"decode" else _sha1hex(value)
