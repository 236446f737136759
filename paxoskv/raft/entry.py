"""Log entries. An entry holds one iteration's operations, batched by origin: the node that received them.

A batch is identified by origin, incarnation and a sequence number starting at 1. Every log holds an incarnation's
batches in order, without gaps or duplicates (L10), so retransmission never repeats an operation. See `leader`.

Both types are msgpack arrays:
- Batch: `[origin, incarnation, number, kinds, keys, arguments, conditions, expiries]`. The last five are columns with
  one item per operation. `conditions` and `expiries` are empty if unused. A column of retry ids follows if any is set.
- Entry: `[term, value_bytes_max, wall_ms, batch, ...]`, with each batch as encoded by its origin.
  A configuration entry has `[configuration]` in place of the batches.

An entry carries the leader's value size limit and wall clock so that all replicas apply it identically.
"""

from collections.abc import Sequence
from typing import Any, Final

import msgpack

from paxoskv.core import operations, retry
from paxoskv.core.operations import Argument, Condition, Expiry
from paxoskv.raft.configuration import POSITION_BITS, Configuration, decode_configuration

NUMBER_MAX: Final = 2**63 - 1
NODE_MAX: Final = 255
INCARNATION_MAX: Final = 2**24 - 1
BATCH_OPERATIONS_MAX: Final = 2 ** (POSITION_BITS - 2)
ENTRY_OPERATIONS_MAX: Final = 2**POSITION_BITS - 1

# Shared, because creating a Packer costs half as much as packing a small batch.
_PACKER: Final = msgpack.Packer()
# Includes GET, which goes through the log when it finds an expired value.
_KINDS: Final = bytes([kind for kind, row in operations.KINDS.items() if row.places & operations.IN_ENGINE])
_BYTES: Final = frozenset((bytes,))


class OperationBatch:
    """Operations from one origin, in columnar and in encoded form."""

    __slots__ = (
        "arguments",
        "conditions",
        "encoded",
        "expiries",
        "incarnation",
        "keys",
        "kinds",
        "number",
        "origin",
        "retries",
    )

    def __init__(
        self,
        origin: int,
        incarnation: int,
        number: int,
        kinds: bytes,
        keys: Sequence[bytes],
        arguments: Sequence[Argument],
        conditions: Sequence[Condition],
        expiries: Sequence[Expiry],
        encoded: bytes = b"",
        retries: Sequence[bytes] = (),
    ) -> None:
        self.origin = origin
        self.incarnation = incarnation
        self.number = number
        self.kinds = kinds
        self.keys = keys
        self.arguments = arguments
        self.conditions = conditions
        self.expiries = expiries
        self.retries = retries
        if not encoded:
            fields: list[object] = [origin, incarnation, number, kinds, keys, arguments, conditions, expiries]
            encoded = _PACKER.pack([*fields, retries] if retries else fields)
        self.encoded: bytes = encoded

    def __repr__(self) -> str:
        return f"<batch {self.origin}.{self.incarnation}#{self.number} of {len(self.keys)}>"


class Entry:
    """One log entry. `batches` is empty for a term's initial no-op and is released once the entry is applied."""

    __slots__ = ("batches", "configuration", "encoded", "term", "value_bytes_max", "wall_ms")

    def __init__(
        self,
        term: int,
        value_bytes_max: int,
        wall_ms: int,
        batches: Sequence[OperationBatch],
        encoded: bytes = b"",
        configuration: Configuration | None = None,
    ) -> None:
        self.term = term
        self.value_bytes_max = value_bytes_max
        self.wall_ms = wall_ms
        self.batches: Sequence[OperationBatch] = batches
        self.configuration = configuration
        if configuration is not None and not encoded:
            encoded = _PACKER.pack((term, value_bytes_max, wall_ms, (configuration.encode(),)))
        self.encoded: bytes = encoded or _PACKER.pack(
            (term, value_bytes_max, wall_ms, *[batch.encoded for batch in batches])
        )

    def __repr__(self) -> str:
        return f"<entry of term {self.term}: {list(self.batches)}>"


def decode_batch(encoded: bytes) -> OperationBatch:
    """Decode an untrusted batch. Raises ValueError if it is malformed."""
    body = unpack(encoded)
    if len(body) not in (8, 9):
        raise ValueError("a batch must have eight or nine fields")
    origin, incarnation, number, kinds, keys, arguments, conditions, expiries = body[:8]
    retries: Any = body[8] if len(body) == 9 else ()
    if not type(origin) is type(incarnation) is type(number) is int or not (
        0 < origin <= NODE_MAX and 0 < incarnation <= INCARNATION_MAX and 0 < number <= NUMBER_MAX
    ):
        raise ValueError("invalid origin, incarnation or number in batch")
    if type(kinds) is not bytes or not 0 < len(kinds) <= BATCH_OPERATIONS_MAX or kinds.translate(None, _KINDS):
        raise ValueError("invalid operation kinds in batch")
    if not type(keys) is type(arguments) is type(conditions) is type(expiries) is type(retries) is tuple:
        raise ValueError("batch columns must be arrays")
    count = len(kinds)
    if len(keys) != count or len(arguments) != count:
        raise ValueError("columns of unequal length")
    if len(conditions) not in (0, count) or len(expiries) not in (0, count) or len(retries) not in (0, count):
        raise ValueError("columns of unequal length")
    if not all(map(retry.is_well_formed, retries)):
        raise ValueError("invalid retry id in batch")
    # The empty key is reserved for checkpoint metadata.
    if not _BYTES.issuperset(map(type, keys)) or b"" in keys:
        raise ValueError("keys must be non-empty byte strings")
    if conditions or expiries or kinds.count(operations.PUT) != count or not _BYTES.issuperset(map(type, arguments)):
        for kind, argument, condition, expiry in zip(
            kinds, arguments, conditions or (None,) * count, expiries or (None,) * count, strict=True
        ):
            if not operations.is_well_formed(kind, argument, condition, expiry):
                raise ValueError(f"wrong argument or condition for {operations.KIND_NAMES[kind]}")
    return OperationBatch(origin, incarnation, number, kinds, keys, arguments, conditions, expiries, encoded, retries)


def decode_entry(encoded: bytes) -> Entry:
    """Decode an untrusted entry. Raises ValueError if it is malformed."""
    body = unpack(encoded)
    if len(body) < 3:
        raise ValueError("an entry must start with a valid term, value size limit and timestamp")
    term, value_bytes_max, wall_ms, *batches = body
    if not type(term) is type(value_bytes_max) is type(wall_ms) is int or not (
        0 < term <= NUMBER_MAX and 0 < value_bytes_max <= NUMBER_MAX and 0 <= wall_ms <= NUMBER_MAX
    ):
        raise ValueError("an entry must start with a valid term, value size limit and timestamp")
    if len(batches) == 1 and type(batches[0]) is tuple and list(map(type, batches[0])) == [bytes]:
        return Entry(term, value_bytes_max, wall_ms, (), encoded, decode_configuration(batches[0][0]))
    if not _BYTES.issuperset(map(type, batches)):
        raise ValueError("batches in an entry must be byte strings")
    decoded = tuple([decode_batch(batch) for batch in batches])
    if sum([len(batch.kinds) for batch in decoded]) > ENTRY_OPERATIONS_MAX:
        raise ValueError(f"an entry may hold at most {ENTRY_OPERATIONS_MAX} operations")
    return Entry(term, value_bytes_max, wall_ms, decoded, encoded)


def unpack(encoded: bytes) -> tuple[Any, ...]:
    """Decode a msgpack array as a tuple. Raises ValueError for anything else."""
    try:
        body = msgpack.unpackb(encoded, use_list=False, max_map_len=0, max_ext_len=0)
    except RecursionError as error:
        raise ValueError("nested too deeply") from error
    except (ValueError, TypeError, OverflowError, msgpack.exceptions.UnpackException) as error:
        raise ValueError(f"not msgpack: {error or type(error).__name__}") from error
    if type(body) is not tuple:
        raise ValueError("not an array")
    return body


def integer(value: Any, least: int, most: int) -> int:
    """Return `value` if it is an integer within the bounds. Raises ValueError otherwise."""
    if type(value) is not int or not least <= value <= most:
        # Name only the type of other values, because repr() fails on deep nesting.
        shown = value if type(value) is int else type(value).__name__
        raise ValueError(f"expected an integer from {least} to {most}, got {shown}")
    return value
