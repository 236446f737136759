"""Rewrites the functions that would overflow the stack of Lua 5.1.5 (CVE-2014-5461).

Lua reserves no stack for the named parameters that a call leaves out, if the function uses `...`. So those parameters
become local variables, and each `...` skips their values:

    function(a, b, c, d, ...) return g(...) end
    function(...) local a, b, c, d = ...; local arg; return g(select(5, ...)) end

Lua declares `arg` after the parameters of every vararg function. Line numbers and the levels of `error` stay the same.
"""

import hashlib
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

_PARAMETERS_MAX: Final = 3
"""The spare slots at the end of Lua's stack hold this many, besides the operands of a metamethod."""
_TOKEN: Final = re.compile(
    rb"""(?:--)?\[(=*)\[.*?]\1] | --[^\r\n]* | "(?:[^"\\]|\\.)*+" | '(?:[^'\\]|\\.)*+' | \w+ | \.\.\. | [,:()]""",
    re.VERBOSE | re.DOTALL,
)
_BEFORE_PARENTHESIS: Final = re.compile(rb"(?: \s | --\[(=*)\[.*?]\1] | --[^\r\n]* )*+ \(", re.VERBOSE | re.DOTALL)

Token = re.Match[bytes]


@dataclass
class _Function:
    header: list[Token] = field(default_factory=list)
    """The tokens after `function`, up to and including the end of the parameters."""
    uses: list[Token] = field(default_factory=list)
    """Each `...` of the body, without those of inner functions."""


@lru_cache(maxsize=8)
def rewrite(source: bytes) -> bytes:
    """Return an equivalent script that is safe to run. `source` must compile."""
    # A script cannot contain its own digest, so none of its variables can hide this one.
    select = b"select_" + hashlib.sha256(source).hexdigest()[:32].encode()
    edits = [edit for function in _functions(source) for edit in _edits(function, select)]
    if not edits:
        return source
    parts, copied = [b"local %b = select; " % select], 0
    for token, text in sorted(edits, key=lambda edit: edit[0].start()):
        parts += source[copied : token.start()], text
        copied = token.end()
    return b"".join([*parts, source[copied:]])


def _functions(source: bytes) -> Iterator[_Function]:
    blocks = [_Function()]  # For the script and each block that awaits its `end`, the function that it belongs to.
    is_in_header = False
    for token in _TOKEN.finditer(source):
        text = token[0]
        if is_in_header:
            blocks[-1].header.append(token)
            is_in_header = text != b")"
        elif text == b"function":
            blocks.append(_Function())
            is_in_header = True
        elif text in (b"do", b"if"):
            blocks.append(blocks[-1])
        elif text == b"...":
            blocks[-1].uses.append(token)
        elif text == b"end" and (ended := blocks.pop()) is not blocks[-1]:
            yield ended


def _edits(function: _Function, select: bytes) -> Iterator[tuple[Token, bytes]]:
    """Yield the tokens to replace, with their new text."""
    texts = [token[0] for token in function.header]
    commas = [token for token in function.header if token[0] == b","]
    # A colon adds the parameter `self`, which stays a parameter.
    if not function.uses or len(commas) + texts.count(b":") <= _PARAMETERS_MAX:
        return
    yield function.header[texts.index(b"(")], b"(...) local "
    yield commas[-1], b" = "
    yield function.header[-1], b"; local arg; "
    for use in function.uses:
        # A parenthesis after `...` starts a new statement, but after a call it would continue the expression.
        separator = b";" if _BEFORE_PARENTHESIS.match(use.string, use.end()) else b""
        yield use, b" %b(%d, ...)%b" % (select, len(commas) + 1, separator)
