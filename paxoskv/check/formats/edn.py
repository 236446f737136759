"""A streaming reader for EDN (https://github.com/edn-format/edn) and the other forms that Clojure prints.

Vectors and lists become tuples, maps dicts and sets frozensets. Tags are dropped. Forms without a Python equivalent,
such as ratios, regular expressions and object addresses, become symbols that keep their text.

A history is millions of maps with the same few layouts. `read_maps` parses the first map of each layout token by token,
then compiles a regular expression that matches such a map whole. Whatever does not match goes to the general parser.
All repetition is possessive: otherwise the regex engine keeps a backtracking record for every character of a string.
"""

import operator
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from paxoskv.check.formats.source import DEPTH_MAX, Cursor
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.model.tagging import tag_types
from paxoskv.check.model.values import MAPS, freeze
from paxoskv.check.model.values import Keyword as Keyword
from paxoskv.check.model.values import Symbol as Symbol

_STRING: Final = r'"(?:[^"\\]++|\\.)*+"'
_WORD: Final = r'[^\s,()\[\]{}";\\]'
_BLANK: Final = re.compile(r"(?:[\s,]++|;[^\n]*+)*+")
_TOKEN: Final = re.compile(
    rf"""(?P<string>{_STRING})
    | (?P<flat>\[[-\w:., ]*+\])
    | (?P<integers>\#\{{(?:-?[0-9]{{1,20}}+(?:\ |(?=\}})))*+\}})
    | (?P<open>\#?[{{(]|\[)
    | (?P<character>\\(?:newline|space|tab|return|backspace|formfeed|u[0-9a-fA-F]{{4}}|.))
    | (?P<opaque>\#{_STRING}|\#object\[\[++[\w.$;]++\ 0x\w++\ {_STRING}\]|\#<(?:[^<>\n]++|<[^<>\n]*+>)*+>)
    | (?P<discard>\#_|\^)
    | (?P<namespace>\#:{_WORD}++)
    | (?P<tag>\#[A-Za-z]{_WORD}*+|\#=)
    | (?P<atom>(?!\#"){_WORD}++)""",
    re.VERBOSE | re.DOTALL,
)
_INTEGER: Final = re.compile(r"[+-]?[0-9]++N?")
_FLOAT: Final = re.compile(r"[+-]?[0-9]++(?:\.[0-9]*+)?(?:[eE][+-]?[0-9]++)?")
_ESCAPE: Final = re.compile(r"\\(u[0-9a-fA-F]{4}|.)", re.DOTALL)
_ESCAPES: Final = {"t": "\t", "r": "\r", "n": "\n", "\\": "\\", '"': '"', "b": "\b", "f": "\f"}
_CHARACTERS: Final = {"newline": "\n", "space": " ", "tab": "\t", "return": "\r", "backspace": "\b", "formfeed": "\f"}
_CONSTANTS: Final = {"nil": None, "true": True, "false": False}
_CLOSING: Final = {"{": "}", "[": "]", "(": ")"}
_DIGITS_MAX: Final = 1000
_FIELDS_MAX: Final = 1000
"""Maximum fields in a top-level map. Without it, one missing brace would pull the rest of the file into memory."""

# What a layout accepts as a value: an atom, a string without escapes, or vectors of these up to three deep.
_SCALAR: Final = r'[-\w:.]{1,100}+(?![-\w:.])|"[^"\\\n]*+"'
_NESTED: Final = rf"\[(?:{_SCALAR}| |\[(?:{_SCALAR}| |\[(?:{_SCALAR}| )*+\])*+\])*+\]"
_SIMPLE: Final = rf'(?>[-\w:.]{{1,100}}|\[[-\w:. ]{{0,{_DIGITS_MAX}}}+\]|"[^"\\\n]*+"|{_NESTED})'
_SIMPLE_TOKEN: Final = re.compile(r'\[[^\[\]"]*+\]|[\[\]]|"[^"]*+"|[^\[\] "]++')
_LAYOUTS_MAX: Final = 8
_CACHED_VALUES_MAX: Final = 65_536

_DISCARDED: Final = object()


def parse(text: str) -> Iterator[Any]:
    """Lazily yield the top-level values in `text`. Raises Unreadable."""
    cursor = Cursor([text])
    while cursor.peek(_BLANK):
        if (value := _read_value(cursor, 1)) is not _DISCARDED:
            yield value


def read_maps(
    blocks: Iterable[str], fields: Sequence[str], on_map: Callable[[dict[Any, Any]], bool] | None = None
) -> Iterator[tuple[Any, ...]]:
    """Yield the line number and the given fields (None if missing) of each map. Raises Unreadable.

    The maps may follow one another or be the elements of top-level vectors or lists. `on_map` is called with each map,
    and returns True if it need not see further maps with the same sequence of keys.
    """
    cursor = Cursor(blocks)
    layouts: dict[tuple[Any, ...], _Layout] = {}
    decode = _SimpleValues().__getitem__
    opening, opening_line = "", 0
    while following := cursor.peek(_BLANK):
        start = cursor.position
        for layout in layouts.values():
            match, groups, decoders, text = layout.pattern.match, layout.groups, layout.decoders, cursor.text
            while found := match(text, cursor.position):
                yield cursor.line(), *map(operator.call, decoders, found.group(*groups), strict=False)
                cursor.position = found.end()
        if cursor.position != start:
            continue
        line = cursor.line()
        if following in (_CLOSING[opening] if opening else "[("):
            opening, opening_line = "" if opening else following, line
            cursor.position += 1
            continue
        value = _read_value(cursor, 0)
        if value is _DISCARDED:
            continue
        if not isinstance(value, dict):
            raise Unreadable(line, f"found {show(value)[:60]}, expected a map such as {{:type :invoke, :f :read, ...}}")
        yield line, *map(value.get, fields)
        keys = tuple(value)
        if on_map is not None and not on_map(value):
            continue
        if len(layouts) < _LAYOUTS_MAX and keys not in layouts and all(type(key) is Keyword for key in keys):
            layouts[keys] = _Layout(keys, fields, decode)
    if opening:
        raise Unreadable(opening_line, f'"{opening}" is never closed')


class _Layout:
    """Matches a map that has simple values for exactly these keys, in this order."""

    def __init__(self, keys: Sequence[str], fields: Sequence[str], decode: Callable[[str], Any]) -> None:
        # Times rarely repeat, so they bypass the cache in `decode`.
        self.decoders = [int if field == "time" and field in keys else decode for field in fields]
        pairs = ",? ".join(":time ([0-9]{1,30})" if key == "time" else f":{re.escape(key)} ({_SIMPLE})" for key in keys)
        self.pattern = re.compile(rf"(?:#[A-Za-z][\w.]*+ ?)?\{{{pairs}\}}[\s,]*+()", re.ASCII)
        # The last group is always empty and stands for a missing field.
        self.groups = [1 + (keys.index(field) if field in keys else len(keys)) for field in fields]


class _SimpleValues(dict[str, Any]):
    """Decodes text that matched `_SIMPLE`. Caching saves time, and memory because equal values are then shared."""

    def __missing__(self, text: str) -> Any:
        value: Any
        if text.isdigit():
            value = int(text)
        elif not text:
            value = None
        elif text[0] == "[":
            value = self._decode_vector(text)
        else:
            value = text[1:-1] if text[0] == '"' else _decode_atom(text, 0)
        if len(self) >= _CACHED_VALUES_MAX:
            self.clear()
        self[text] = value
        return value

    def _decode_vector(self, text: str) -> Any:
        inner = text[1:-1]
        if len(inner) < 32 and inner.replace(" ", "").isdigit():  # Long lists share their elements instead.
            return tuple(map(int, inner.split()))
        if "[" not in inner and '"' not in inner:
            return tuple(map(self.__getitem__, inner.split()))
        stack: list[list[Any]] = [[]]
        for token in _SIMPLE_TOKEN.findall(inner):
            if token == "[":
                stack.append([])
            else:
                value = tuple(stack.pop()) if token == "]" else self[token]
                stack[-1].append(value)
        return tuple(stack[0])


def _read_value(cursor: Cursor, depth: int) -> Any:
    """Read the value that starts at the cursor."""
    line = cursor.line()
    if depth > DEPTH_MAX:
        raise Unreadable(line, f"nesting is deeper than the limit of {DEPTH_MAX} levels")
    while (found := _TOKEN.match(cursor.text, cursor.position)) is None:
        if (first := cursor.text[cursor.position]) not in '#"':
            raise Unreadable(line, f'unexpected "{first}"')
        if not cursor.refill():
            raise Unreadable(line, "unterminated string")
    cursor.position = found.end()
    token = found.group()
    match found.lastgroup:
        case "atom":
            return _decode_atom(token, line)
        case "string":
            return _unescape(token[1:-1])
        case "flat":
            return tuple(_decode_atom(atom, line) for atom in token[1:-1].replace(",", " ").split())
        case "integers":  # What a read of Jepsen's set test returns. Such reads can be most of a file.
            return frozenset(map(int, token[2:-1].split()))
        case "open":
            return _read_collection(cursor, token, line, depth)
        case "character":
            return token[1] if len(token) == 2 else _CHARACTERS.get(token[1:]) or _unescape(token)
        case "opaque":
            return Symbol(token)
    value = _DISCARDED
    while value is _DISCARDED:
        if not cursor.peek(_BLANK):
            raise Unreadable(line, f'expected a value after "{token}"')
        value = _read_value(cursor, depth + 1)
    if found.lastgroup == "namespace" and isinstance(value, dict):
        return {_qualify(key, token[2:]): inner for key, inner in value.items()}
    return _DISCARDED if found.lastgroup == "discard" else value


def _read_collection(cursor: Cursor, opening: str, line: int, depth: int) -> Any:
    closing = _CLOSING[opening[-1]]
    items: list[Any] = []
    while (following := cursor.peek(_BLANK)) != closing:
        if not following:
            raise Unreadable(line, f'"{opening}" is never closed')
        if depth == 0 and len(items) >= 2 * _FIELDS_MAX:
            raise Unreadable(line, f'the entry has more than {_FIELDS_MAX} fields; is a "{closing}" missing?')
        if (value := _read_value(cursor, depth + 1)) is not _DISCARDED:
            items.append(value)
    cursor.position += 1
    if opening == "#{":
        return frozenset(_keep_distinct(items))
    if opening != "{":
        return tuple(items)
    if len(items) % 2 == 0:
        return dict(zip(_keep_distinct(items[::2]), items[1::2], strict=True))
    if depth == 0:
        raise Unreadable(line, "the map has a key without a value")
    # Clojure prints such maps when it abbreviates them with "..." or when a keyword contains a space.
    return Symbol("{" + " ".join(map(show, items)) + "}")


def _decode_atom(token: str, line: int) -> Any:
    if token[0] == ":":
        return Keyword(token[1:])
    if token in _CONSTANTS:
        return _CONSTANTS[token]
    if _INTEGER.fullmatch(token):
        if len(token) > _DIGITS_MAX:
            raise Unreadable(line, f"a number of more than {_DIGITS_MAX} digits")
        return int(token.rstrip("N"))
    return float(token) if _FLOAT.fullmatch(token) else Symbol(token)


def _unescape(text: str) -> str:
    if "\\" not in text:
        return text

    def replace(found: re.Match[str]) -> str:
        name = found[1]
        return chr(int(name[1:], 16)) if len(name) == 5 else _ESCAPES.get(name, found[0])

    text = _ESCAPE.sub(replace, text)
    # The round trip through UTF-16 joins surrogate pairs.
    return text if text.isascii() else text.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")


def _qualify(key: Any, namespace: str) -> Any:
    return type(key)(f"{namespace}/{key}") if isinstance(key, Symbol) and "/" not in key else key


def _keep_distinct(values: list[Any]) -> list[Any]:
    """Make set elements or map keys hashable. Tag them if Python would merge some, such as 1 and 1.0 or :a and "a"."""
    try:
        distinct = set(values)
    except TypeError:
        values = list(map(freeze, values))
        distinct = set(values)
    return values if len(distinct) == len(values) else list(map(tag_types, values))


def show(value: Any) -> str:
    """Format a value as EDN."""
    if value is None:
        return "nil"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, Keyword):
        return f":{value}"
    if isinstance(value, Symbol):
        return str(value)
    if isinstance(value, str):
        return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
    if isinstance(value, tuple):
        return "[" + " ".join(map(show, value)) + "]"
    if isinstance(value, MAPS):
        # Sorted, so that equal maps have equal text.
        return "{" + ", ".join(sorted(f"{show(key)} {show(inner)}" for key, inner in value.items())) + "}"
    if isinstance(value, frozenset):
        return "#{" + " ".join(sorted(map(show, value))) + "}"
    return str(value)
