"""The input of `paxoskv import`: validated whole, and kept in a temporary database instead of memory."""

import codecs
import itertools
import json
import sqlite3
from collections.abc import Iterator
from typing import BinaryIO, Final, NamedTuple

from paxoskv.backup.file import MAGIC
from paxoskv.cli.data.keys import escaped
from paxoskv.cli.data.progress import ProgressLine, count_keys
from paxoskv.core.errors import BadRequest, OutOfLimits
from paxoskv.core.limits import VALUE_BYTES_CEILING
from paxoskv.core.system_keys import is_system_key
from paxoskv.wire import json_input

# JSON takes up to six characters for a byte.
_LINE_BYTES_MAX: Final = 7 * VALUE_BYTES_CEILING
_BLOCK_BYTES: Final = 1 << 16
_SHOWN_BYTES_MAX: Final = 60


class Record(NamedTuple):
    """One line of the input."""

    line: int
    key: bytes
    value: bytes
    lifetime_ms: int | None


class ImportInput:
    """The records of a file or a pipe. Its methods raise sqlite3.Error if the temporary file cannot be used."""

    def __init__(self, name: str) -> None:
        self.keys = 0
        self._name = name
        # Without a name, SQLite uses a private file that disappears with the process.
        self._database = sqlite3.connect("")
        self._database.execute("CREATE TABLE records (line INTEGER PRIMARY KEY, key UNIQUE, value, lifetime_ms)")

    def close(self) -> None:
        """Free the temporary file."""
        self._database.close()

    def read(self, stream: BinaryIO, prefix: bytes) -> None:
        """Read the whole stream, and put `prefix` before each key. Raises BadRequest for the first bad line."""
        with ProgressLine() as progress:
            for number, line in enumerate(_split_lines(self._read_as_utf8(stream)), 1):
                try:
                    if record := _parse(number, line, prefix):
                        self._add(record)
                except BadRequest as error:
                    reason = error.reason if isinstance(error, json_input.InvalidJson) else error
                    raise BadRequest(f"{self._name}, line {number}: {reason}") from None
                progress.show(f"read {count_keys(self.keys)}")

    def _read_as_utf8(self, stream: BinaryIO) -> Iterator[bytes]:
        """Yield the input in blocks. It may also be UTF-16, which Windows PowerShell writes, or UTF-32."""
        head = stream.read(len(MAGIC))
        if head == MAGIC:
            raise BadRequest(
                f"{self._name} is a backup, not an export. Use `paxoskv restore`, or for only some of its keys, see "
                '"Restore one prefix" (docs/guides/backup.md in the paxoskv source)'
            )
        encoding = json.detect_encoding(head)
        blocks = itertools.chain([head], iter(lambda: stream.readline(_BLOCK_BYTES), b""))
        if encoding.startswith("utf-8"):
            yield from blocks
            return
        try:
            for text in codecs.iterdecode(blocks, encoding):
                yield text.encode()
        except UnicodeDecodeError as error:
            problem = f"starts as {encoding.upper()}, but is damaged or has another encoding ({error.reason})"
            raise BadRequest(f"{self._name} {problem}; save it as UTF-8") from None

    def _add(self, record: Record) -> None:
        try:
            self._database.execute("INSERT INTO records VALUES (?, ?, ?, ?)", record)
        except sqlite3.IntegrityError:
            (first,) = self._database.execute("SELECT line FROM records WHERE key = ?", (record.key,)).fetchone()
            raise BadRequest(f"the key {_shown(record.key)} is also on line {first}") from None
        self.keys += 1

    def check_limits(self, key_bytes_max: int, value_bytes_max: int) -> None:
        """Raise OutOfLimits for the first line that the cluster would refuse."""
        query = "SELECT * FROM records WHERE length(key) > ? OR length(value) > ? ORDER BY line LIMIT 1"
        for record in map(Record._make, self._database.execute(query, (key_bytes_max, value_bytes_max))):
            if len(record.key) > key_bytes_max:
                problem = f"a key has at most {key_bytes_max} bytes in this cluster, this one {len(record.key)}"
            else:
                problem = f"a value has at most {value_bytes_max} bytes in this cluster, this one {len(record.value)}"
            raise OutOfLimits(f"{self.locate(record)}: {problem}")

    def locate(self, record: Record) -> str:
        """Name a record in an error."""
        return f"{self._name}, line {record.line}, key {_shown(record.key)}"

    def records(self) -> Iterator[Record]:
        """Iterate over the records in the order of their lines."""
        return map(Record._make, self._database.execute("SELECT * FROM records ORDER BY line"))


def _split_lines(blocks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the lines without their line feeds. A line that is too long is the last, and may be incomplete."""
    line = bytearray()
    for block in blocks:
        *ends, rest = block.split(b"\n")
        for end in ends:
            yield bytes(line) + end
            line.clear()
        line += rest
        if len(line) > _LINE_BYTES_MAX:
            break
    yield bytes(line)


def _parse(number: int, line: bytes, prefix: bytes) -> Record | None:
    """Return None for a blank line."""
    if len(line) > _LINE_BYTES_MAX:
        raise BadRequest(f"a line has at most {_LINE_BYTES_MAX} bytes")
    if line.lstrip().startswith(b"["):
        raise BadRequest("give one JSON object per line; jq -c '.[]' converts a list")
    documents = json_input.read_documents(line.rstrip(b"\r\n"))
    if not documents:
        return None
    if len(documents) > 1 or not isinstance(fields := documents[0], dict):
        raise BadRequest('a line is one JSON object, such as {"key": "a", "value": "1"}')
    # `scan --json` prints versions. No write can choose its version.
    json_input.check_fields(fields, "a line", ("key", "value"), ("ttl", "version"))
    key = prefix + json_input.read_bytes(fields, "key")
    if not key:
        raise BadRequest("the key is empty")
    if is_system_key(key):
        raise BadRequest("the key is reserved for the cluster")
    return Record(number, key, json_input.read_bytes(fields, "value"), json_input.read_lifetime_ms(fields))


def _shown(key: bytes) -> str:
    return f"'{escaped(key[:_SHOWN_BYTES_MAX])}{'...' if len(key) > _SHOWN_BYTES_MAX else ''}'"
