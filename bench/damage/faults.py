"""Chooses and applies the damage. A *block* is 4 KiB at a multiple of 4 KiB, which in the database is one page."""

import os
import random
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.damage.layout import DATABASE, FILE_NAMES, JOURNAL, WAL, Part, find_keys

FLIPPED, ZEROED, MISDIRECTED = KINDS = "flipped bit", "zeroed page", "misdirected write"
FILE_WEIGHTS: Final = {DATABASE: 70, WAL: 15, JOURNAL: 15}
"""The WAL and the journal are bounded, so in any sizeable store the database has most of the bytes in use."""
BLOCK_BYTES: Final = 4096
_DRAWS_MAX: Final = 200


@dataclass(frozen=True, slots=True)
class Fault:
    """Damage to one file."""

    file: str
    place: str
    writes: dict[int, bytes]
    """The new contents, by offset."""
    keys: frozenset[bytes]

    def apply(self, directory: Path) -> None:
        """Write the damage to the disk and to the page cache."""
        with (directory / FILE_NAMES[self.file]).open("r+b", buffering=0) as file:
            for offset, data in self.writes.items():
                os.pwrite(file.fileno(), data, offset)
            os.fsync(file.fileno())


class Target:
    """One node's files, and the kind of damage that they will get."""

    def __init__(
        self, kind: str, parts: dict[str, list[Part]], files: dict[str, bytes], earlier: dict[str, bytes]
    ) -> None:
        """`earlier` has the files' contents from before the load, which a misdirected write leaves in place."""
        self._kind, self._parts, self._files, self._earlier = kind, parts, files, earlier
        self._blocks = {file: _group_by_block(each) for file, each in parts.items()}
        self._written = {
            file: [at for at in blocks if _read_block(files[file], at) != _read_block(earlier[file], at)]
            for file, blocks in self._blocks.items()
        }

    def draw_file(self, rng: random.Random) -> str:
        """Choose among the files that have a place for this kind of damage."""
        files = [file for file, blocks in self._blocks.items() if blocks]
        if self._kind == MISDIRECTED:
            files = [file for file in files if self._written[file] and len(self._blocks[file]) > 1]
        return rng.choices(files, [FILE_WEIGHTS[file] for file in files])[0]

    def draw_fault(self, file: str, rng: random.Random) -> Fault:
        """Choose uniformly among the bits or blocks of a file that are in use."""
        data, blocks = self._files[file], self._blocks[file]
        if self._kind == FLIPPED:
            [part] = rng.choices(self._parts[file], [part.size for part in self._parts[file]])
            at, bit = part.offset + rng.randrange(part.size), rng.randrange(8)
            place = f"bit {bit} of byte {at} ({part.content}, byte {at - part.offset} of {part.size})"
            return Fault(file, place, {at: bytes([data[at] ^ 1 << bit])}, part.keys)
        if self._kind == ZEROED:
            at = rng.choice(list(blocks))
            zeros = bytes(len(data[at : at + BLOCK_BYTES]))
            return Fault(file, _describe(at, blocks[at]), {at: zeros}, _keys_of(blocks[at]))
        intended = rng.choice(self._written[file])
        hit = rng.choice([at for at in blocks if at != intended])
        stale = _read_block(self._earlier[file], intended)
        place = f"{_describe(intended, blocks[intended])} onto {_describe(hit, blocks[hit])}"
        keys = _keys_of(blocks[intended] + blocks[hit]) | (find_keys(stale) if file == DATABASE else frozenset())
        return Fault(file, place, {intended: stale, hit: _read_block(data, intended)}, keys)


def draw_disjoint(targets: Sequence[Target], rng: random.Random) -> list[Fault]:
    """Choose a fault for each node, so that no two share a key.

    Only the places are drawn again at first. Drawing the files too would favour those whose blocks hold few keys.
    """
    for _ in range(_DRAWS_MAX):
        files = [target.draw_file(rng) for target in targets]
        for _ in range(_DRAWS_MAX):
            faults = [target.draw_fault(file, rng) for target, file in zip(targets, files, strict=True)]
            keys = [key for fault in faults for key in fault.keys]
            if len(keys) == len(set(keys)):
                return faults
    raise RuntimeError("every choice of places damages some key on two nodes")


def _group_by_block(parts: list[Part]) -> dict[int, list[Part]]:
    blocks = defaultdict(list)
    for part in parts:
        for at in range(part.offset - part.offset % BLOCK_BYTES, part.offset + part.size, BLOCK_BYTES):
            blocks[at].append(part)
    return dict(sorted(blocks.items()))


def _read_block(data: bytes, at: int) -> bytes:
    return data[at : at + BLOCK_BYTES].ljust(BLOCK_BYTES, b"\0")


def _keys_of(parts: list[Part]) -> frozenset[bytes]:
    return frozenset([key for part in parts for key in part.keys])


def _describe(at: int, parts: list[Part]) -> str:
    return f"block {at // BLOCK_BYTES} ({', '.join(sorted({part.content for part in parts}))})"
