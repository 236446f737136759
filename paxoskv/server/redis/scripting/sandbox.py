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

from paxoskv.server.redis.scripting import resp

INSTRUCTIONS_MAX: Final = 20_000_000
MEMORY_BYTES_MAX: Final = 64 * 1024 * 1024
"""Covers the Lua state, and the arguments and reply of the command that it is calling."""
OUT_OF_MEMORY: Final = f"ERR the script exceeded its memory limit of {MEMORY_BYTES_MAX >> 20} MiB"
_UNLIMITED: Final = 0

RunCommand = Callable[[list[bytes], int], bytes]
"""Executes a command and returns its RESP2 reply. May raise Aborted, or ReplyTooLarge beyond the given size."""


class Aborted(Exception):
    """All effects of the script must be discarded. The message is an error reply."""


def check_syntax(source: bytes, out: resp.ReplyBuffer) -> None:
    """Write the script's digest, or an error if it does not compile. Raises ReplyTooLarge."""
    status, result, _ = _new_state().execute(_bytecode(b"sandbox"), source)
    if status == b"syntax":
        _write_syntax_error(result, out)
    else:
        out.write_bulk(_sha1hex(source))


def run_script(
    source: bytes, keys: list[bytes], arguments: list[bytes], run: RunCommand, protocol: int, out: resp.ReplyBuffer
) -> None:
    """Write the script's reply, which may be an error. Raises Aborted or ReplyTooLarge."""
    lua = _new_state()
    api = _Api(lua, run)
    try:
        lua.set_max_memory(_UNLIMITED)  # See `_Api`.
        tables = lua.table_from(keys), lua.table_from(arguments)
        if lua.get_memory_used() > MEMORY_BYTES_MAX - len(source):
            raise Aborted(OUT_OF_MEMORY)
        lua.set_max_memory(MEMORY_BYTES_MAX)
        status, result, detail = lua.execute(
            _bytecode(b"sandbox"), source, *tables, api, INSTRUCTIONS_MAX, MEMORY_BYTES_MAX
        )
        if status == b"ok":
            resp.Encoder(out, protocol, detail).write(result)
        elif status == b"integer":
            out.write(api.last_integer)
        elif status == b"error":
            out.write_line(b"-", result, b" script: %b, on @user_script:%d." % (_sha1hex(source), detail))
        elif status == b"syntax":
            _write_syntax_error(result, out)
        else:
            raise Aborted(result.decode("latin-1") if result else OUT_OF_MEMORY)
    except (LuaError, MemoryError):
        raise Aborted(OUT_OF_MEMORY) from None
    except RecursionError:
        raise Aborted("ERR the script's reply is nested too deeply") from None
    finally:
        # This cycle passes through Lua, where Python's garbage collector cannot see it.
        api.lua = None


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
def _bytecode(name: bytes) -> bytes:
    """Return one of this package's Lua files as bytecode, which loads faster than its source."""
    source = files("paxoskv.server.redis.scripting").joinpath(f"{name.decode()}.lua").read_bytes()
    return bytes(_new_state().execute(b"return string.dump(assert(loadstring(..., '@sandbox')))", source))


def _write_syntax_error(message: bytes, out: resp.ReplyBuffer) -> None:
    out.write_line(b"-", b"ERR Error compiling script (new function): ", message)


def _sha1hex(text: bytes) -> bytes:
    return sha1(text, usedforsecurity=False).hexdigest().encode()


class _Api:
    """The functions that sandbox.lua reaches through `call_host`.

    Arguments come in a table, because Python would copy all of them before it could count them. The result goes back
    in that table with the memory limit lifted, because a failed allocation in Lua would jump over Python's frames.
    """

    def __init__(self, lua: Any, run: RunCommand) -> None:
        self.lua = lua
        self.last_integer = b""
        """The latest integer reply, before Lua rounded it to a double."""
        self._run = run

    def __call__(self, name: bytes, arguments: Any) -> bool:
        """Return False if the script must be aborted. The result is then the reason."""
        self.lua.set_max_memory(_UNLIMITED)
        try:
            arguments[0] = self._dispatch(name, arguments)
        except (Aborted, resp.ReplyTooLarge) as error:
            arguments[0] = (str(error) or OUT_OF_MEMORY).encode("latin-1")
            return False
        finally:
            self.lua.set_max_memory(MEMORY_BYTES_MAX)
        return True

    def _dispatch(self, name: bytes, arguments: Any) -> object:
        if name == b"call":
            return self._call(arguments)
        if name == b"sha1hex":
            return _sha1hex(arguments[1])
        if name == b"seed":
            return random.getrandbits(32)
        return _bytecode(arguments[1])

    def _call(self, arguments: Any) -> object:
        room = MEMORY_BYTES_MAX - self.lua.get_memory_used()
        command: list[bytes] = []
        for index in range(1, len(arguments) + 1):
            command.append(arguments[index])
            room -= len(command[-1])
            if room < 0:
                raise Aborted(OUT_OF_MEMORY)
        reply = self._run(command, room)
        if len(reply) > room:
            raise Aborted(OUT_OF_MEMORY)
        if reply.startswith(b":"):
            self.last_integer = reply
        return resp.decode(self.lua, BytesIO(reply))
