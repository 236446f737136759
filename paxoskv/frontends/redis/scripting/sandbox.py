"""Runs one script in a new Lua state, with limits on instructions and memory.

Lua cannot interrupt its C functions, such as pattern matching. The caller must limit the CPU time of the process.
"""

import math
import random
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import cache, partial
from hashlib import sha1
from importlib.resources import files
from io import BytesIO
from typing import Any, Final, NoReturn

from lupa.lua51 import LuaError, LuaRuntime

from paxoskv.frontends.redis.scripting import cjson, resp, varargs

INSTRUCTIONS_MAX: Final = 20_000_000
MEMORY_BYTES_MAX: Final = 64 * 1024 * 1024
"""Covers the Lua state, and the arguments and reply of the command that it is calling."""
OUT_OF_MEMORY: Final = f"ERR the script exceeded its memory limit of {MEMORY_BYTES_MAX >> 20} MiB"
_UNLIMITED: Final = 0
_AMBIGUOUS_INTEGER: Final = (
    "ERR cannot tell whether the script returns its last integer reply, which Lua has rounded, or an equal number: "
    "return the key's value as a string"
)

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
    source: bytes,
    keys: list[bytes],
    arguments: list[bytes],
    run: RunCommand,
    trial: Callable[[], AbstractContextManager[None]],
    protocol: int,
    out: resp.ReplyBuffer,
) -> None:
    """Write the script's reply, which may be an error. Raises Aborted or ReplyTooLarge.

    Inside `trial()`, commands must see the key as it was before the script, and have no lasting effect.
    """
    seed = random.getrandbits(32)
    evaluate = partial(_evaluate, source, keys, arguments, protocol)
    api = _Api(run, seed)
    number = evaluate(api, out)
    if number is None:
        return
    if number == float(api.last_integer) and number != api.last_integer:
        # The script has returned either its last integer reply, rounded, or a number that happens to equal that.
        # Only the reply moves when the script gets a neighboring double instead.
        follows = stays = False
        for direction in (-math.inf, math.inf):
            neighbor = math.nextafter(number, direction)
            with trial(), suppress(Aborted, resp.ReplyTooLarge):
                result = evaluate(_Api(run, seed, (api.integer_count, neighbor)), resp.ReplyBuffer(0))
                follows, stays = follows or result == neighbor, stays or result == number
        if follows == stays:
            raise Aborted(_AMBIGUOUS_INTEGER)
        if follows:
            number = api.last_integer
    out.write_integer(number)


def _evaluate(
    source: bytes, keys: list[bytes], arguments: list[bytes], protocol: int, api: _Api, out: resp.ReplyBuffer
) -> float | None:
    """Return the script's result if it is a number. Otherwise write its reply."""
    lua = api.lua = _new_state()
    try:
        lua.set_max_memory(_UNLIMITED)  # See `_Api`.
        tables = lua.table_from(keys), lua.table_from(arguments)
        if lua.get_memory_used() > MEMORY_BYTES_MAX - len(source):
            raise Aborted(OUT_OF_MEMORY)
        lua.set_max_memory(MEMORY_BYTES_MAX)
        status, result, detail = lua.execute(_bytecode(b"sandbox"), source, *tables, api, INSTRUCTIONS_MAX)
        if status == b"ok" and type(result) in (int, float):
            return float(result)
        if status == b"ok":
            resp.Encoder(out, protocol, detail).write(result)
        elif status == b"error":
            out.write_line(b"-", result, b" script: %b, on @user_script:%d." % (_sha1hex(source), detail))
        elif status == b"syntax":
            _write_syntax_error(result, out)
        else:
            raise Aborted(result.decode("latin-1") if result else OUT_OF_MEMORY)
    except LuaError, MemoryError:
        raise Aborted(OUT_OF_MEMORY) from None
    except RecursionError:
        raise Aborted("ERR the script's reply is nested too deeply") from None
    finally:
        # This cycle passes through Lua, where Python's garbage collector cannot see it.
        api.lua = None
    return None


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
    source = files("paxoskv.frontends.redis.scripting").joinpath(f"{name.decode()}.lua").read_bytes()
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

    def __init__(self, run: RunCommand, seed: int, substitute: tuple[int, float] | None = None) -> None:
        """`substitute` is the position of an integer reply, from 1, and the number that the script gets instead."""
        self.lua: Any = None
        self.integer_count = 0
        self.last_integer = 0
        """The latest integer reply, before Lua rounded it to a double."""
        self._run = run
        self._seed = seed
        self._substitute = substitute

    def __call__(self, name: bytes, arguments: Any) -> bool:
        """Return False if the script must be aborted. The result is then the reason."""
        self.lua.set_max_memory(_UNLIMITED)
        try:
            arguments[0] = self._dispatch(name, arguments)
            if self._room() < 0:
                raise Aborted(OUT_OF_MEMORY)
        except (Aborted, MemoryError, resp.ReplyTooLarge) as error:
            arguments[0] = (str(error) or OUT_OF_MEMORY).encode("latin-1")
            return False
        finally:
            self.lua.set_max_memory(MEMORY_BYTES_MAX)
        return True

    def _dispatch(self, name: bytes, arguments: Any) -> object:
        if name == b"call":
            return self._call(arguments)
        if name in (b"decode", b"escape"):
            return self._convert(name, arguments)
        if name == b"sha1hex":
            return _sha1hex(arguments[1])
        if name == b"rewrite_varargs":
            return varargs.rewrite(arguments[1])
        if name == b"seed":
            return self._seed
        return _bytecode(arguments[1])

    def _room(self) -> int:
        room: int = MEMORY_BYTES_MAX - self.lua.get_memory_used()
        return room

    def _convert(self, name: bytes, arguments: Any) -> object:
        text = arguments[1]
        if name == b"escape":
            return cjson.escape(text, self._room())
        try:
            return cjson.decode(self.lua, text, arguments[2], self._room())
        except cjson.Malformed as error:
            arguments[b"problem"] = str(error).encode()
            return None

    def _call(self, arguments: Any) -> object:
        room = self._room()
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
            self.integer_count += 1
            self.last_integer = int(reply[1:])
            if self._substitute and self._substitute[0] == self.integer_count:
                return self._substitute[1]
        return resp.decode(self.lua, BytesIO(reply))
