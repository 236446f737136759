"""Builds the possible states of a disk after a power cut, from a log of file operations (`disk_log.c`).

A sync makes durable everything done to its file or directory before it began. Of later operations, a random prefix
survives: in full for directory entries, and in a random subset of blocks for files.
"""

import json
import os
import random
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

SOURCE = Path(__file__).with_name("disk_log.c")
ACKNOWLEDGED = "acknowledged"
"""The file to which the process writes its acknowledgements. They must hold after the cut."""
BLOCK_BYTES = (512, 4096)
"""The sizes of a sector and of a page in the page cache."""

_ZEROS = bytes(1 << 16)


@dataclass(frozen=True, slots=True)
class Operation:
    """One record of the log."""

    at: int
    """Offset in the log."""
    kind: str
    path: Path
    number: int
    """By kind: a write's offset, the size after a truncate, or the log offset of a sync's start or an O_DSYNC write."""
    data: bytes


def read_log(path: Path) -> Iterator[Operation]:
    """Yield the log's operations in order."""
    with path.open("rb") as file:
        at = 0
        while line := file.readline():
            kind, number, length, name = os.fsdecode(line).rstrip("\n").split(" ", 3)
            yield Operation(at, kind, Path(name), int(number), file.read(int(length)))
            at = file.tell()


def _random_prefix[Pending](pending: list[Pending], rng: random.Random) -> list[Pending]:
    return pending[: rng.choice((0, rng.randint(0, len(pending)), len(pending)))]


class File:
    """A file's durable content and its unsynced operations."""

    def __init__(self, content: bytes = b"") -> None:
        self.content = bytearray(content)
        self.pending: list[Operation] = []

    def sync(self, begun: int) -> None:
        """Make the operations before log offset `begun` durable."""
        for operation in self.pending:
            if operation.at < begun:
                _change(self.content, operation.number, operation.data, operation.kind)
        self.pending = [operation for operation in self.pending if operation.at >= begun]

    def written(self, at: int) -> None:
        """Make a single write durable."""
        for operation in self.pending:
            if operation.at == at:
                _change(self.content, operation.number, operation.data, operation.kind)
        self.pending = [operation for operation in self.pending if operation.at != at]

    def restore(self, path: Path, rng: random.Random) -> None:
        """Write one possible state after a cut to `path`."""
        content = bytearray(self.content) if self.pending else self.content
        share, size = rng.choice((0.1, 0.5, 0.9, 1.0)), rng.choice(BLOCK_BYTES)
        survives: defaultdict[int, bool] = defaultdict(lambda: rng.random() < share)
        for operation in _random_prefix(self.pending, rng):
            # At least one block, for operations without data.
            begin, end = operation.number, operation.number + max(1, len(operation.data))
            for block in range(begin // size, (end - 1) // size + 1):
                if survives[block]:
                    start = max(begin, block * size)
                    part = operation.data[start - begin : (block + 1) * size - begin]
                    _change(content, start, part, operation.kind)
        with path.open("wb") as file:
            # Most of a journal is zeros, and holes are much cheaper to write.
            file.truncate(len(content))
            for start in range(0, len(content), len(_ZEROS)):
                if not content.startswith(_ZEROS, start):
                    file.seek(start)
                    file.write(content[start : start + len(_ZEROS)])


def _change(content: bytearray, offset: int, data: bytes, kind: str) -> None:
    content.extend(bytes(max(0, offset - len(content))))
    if kind == "truncate":
        del content[offset:]
    else:
        content[offset : offset + len(data)] = data


class Folder:
    """A directory's durable entries and unsynced changes. None marks a removed entry."""

    def __init__(self) -> None:
        self.names: dict[str, File | Folder | None] = {}
        self.pending: list[tuple[int, dict[str, File | Folder | None]]] = []

    def sync(self, begun: int) -> None:
        """Make the changes before log offset `begun` durable."""
        for at, names in self.pending:
            if at < begun:
                self.names |= names
        self.pending = [(at, names) for at, names in self.pending if at >= begun]

    def rename_into(self, name: str, node: File | Folder) -> None:
        """Add an entry that another directory is losing. It is durable at once."""
        self.pending = [(at, {key: names[key] for key in names if key != name}) for at, names in self.pending]
        self.names[name] = node

    def restore(self, path: Path, rng: random.Random) -> None:
        """Write one possible state after a cut to `path`, recursively."""
        path.mkdir()
        found = dict(self.names)
        for _, names in _random_prefix(self.pending, rng):
            found |= names
        for name, node in found.items():
            if node is not None:
                node.restore(path / name, rng)


class Disk:
    """Replays the logged operations on a directory tree, whose initial contents count as durable."""

    def __init__(self, root: Path, acknowledged: Mapping[str, int] | None = None) -> None:
        self.log: list[Operation] = []
        self.acknowledged = dict(acknowledged or {})
        """The acknowledgements so far; see `ACKNOWLEDGED`."""
        self.root = root
        self._followed = 0
        root.mkdir(exist_ok=True)
        self._nodes: dict[Path, File | Folder] = {root: Folder()}
        for path in sorted(root.rglob("*")):
            self._nodes[path] = node = Folder() if path.is_dir() else File(path.read_bytes())
            self._folder_of(path).names[path.name] = node

    def run(self, shim: Path, command: Sequence[str]) -> int:
        """Run a process under the shim compiled from `SOURCE`, extend the log, and return the exit code."""
        log = self.root.with_name(f"{self.root.name}.log")
        environment = {
            "LD_PRELOAD": str(shim),
            "DISK_LOG": str(log),
            "DISK_LOG_ROOT": str(self.root),
            "DISK_LOG_ACKNOWLEDGED": str(self.root / ACKNOWLEDGED),
        }
        done = subprocess.run(command, env=os.environ | environment, check=False)
        self.log = list(read_log(log))
        return done.returncode

    def follow(self, end: int) -> None:
        """Replay the log up to operation `end`."""
        for operation in self.log[self._followed : end]:
            self._do(operation)
        self._followed = end

    def cut(self, to: Path) -> None:
        """Write to `to` a state that a power cut could leave now. The choice is deterministic."""
        shutil.rmtree(to, ignore_errors=True)
        to.parent.mkdir(exist_ok=True)
        self._nodes[self.root].restore(to, random.Random(self._followed))

    def _folder_of(self, path: Path) -> Folder:
        folder = self._nodes[path.parent]
        assert isinstance(folder, Folder)
        return folder

    def _do(self, operation: Operation) -> None:
        path, names = operation.path, dict[str, File | Folder | None]()
        if operation.kind == "sync":
            self._nodes[path].sync(operation.number)
        elif operation.kind == "unlink":
            del self._nodes[path]
            names = {path.name: None}
        elif operation.kind == "rename":
            to = Path(os.fsdecode(operation.data))
            self._nodes[to] = node = self._nodes.pop(path)
            names = {path.name: None, to.name: node}
            if to.parent != path.parent:
                # A rename never loses the file, so its new entry survives any cut that its old one does not.
                self._folder_of(to).rename_into(to.name, node)
                names = {path.name: None}
        elif operation.kind in ("open", "mkdir"):
            if path not in self._nodes:
                self._nodes[path] = node = Folder() if operation.kind == "mkdir" else File()
                names = {path.name: node}
        elif operation.kind == "written":
            file = self._nodes[path]
            assert isinstance(file, File)
            file.written(operation.number)
        elif path == self.root / ACKNOWLEDGED:
            self.acknowledged |= json.loads(operation.data)
        else:
            file = self._nodes[path]
            assert isinstance(file, File)
            file.pending.append(operation)
        if names:
            self._folder_of(path).pending.append((operation.at, names))
