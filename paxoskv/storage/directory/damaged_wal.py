"""Reads a WAL past a damaged frame, where SQLite would stop.

A frame's checksum continues from the one stored in the frame before, so each frame can be verified on its own. A bad
frame that lies before later frames of the same WAL is damage: an unfinished copy lacks only the end of a file.

A *patched copy* is the database with the WAL's frames applied. Where a page's newest frame is lost, the copy has an
older or a damaged version, which a rebuild treats like any other bad page (H12). That is not enough for the metadata,
because two lost frames can take a whole write to it, and leave the previous one with a valid seal. So the metadata is
read from an *exact* copy, in which every page that may be outdated is zeros.
"""

import contextlib
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from paxoskv.core.errors import StorageError
from paxoskv.storage import errors
from paxoskv.storage.database.schema import PAGE_BYTES
from paxoskv.storage.directory import walfile
from paxoskv.storage.directory.walfile import Frame

FILE: Final = "paxoskv.patched"
_FILE_MODE: Final = 0o600
# sqlite.org/fileformat.html, "The Database Header"
_VERSIONS_AT: Final = 18
_WITHOUT_WAL: Final = b"\1\1"
_PAGE_COUNT_AT: Final = 28


@dataclass(frozen=True, slots=True)
class Survey:
    """The frames of a damaged WAL."""

    finding: str
    may_be_unfinished_copy: bool
    """Whether no committed frame has arrived after the first bad one."""
    frames: list[Frame]
    """From the first frame to the last that is known to have been written."""
    indexed: int
    """How many of them the index counts as committed. After a power cut, there may be more."""
    copied: int
    """How many of them a WAL checkpoint has copied into the database."""
    pages: list[int]
    """The page of each indexed frame, or nothing if the index disagrees with the valid frames."""

    def has_certain_end(self) -> bool:
        """Whether the last frame ends the last commit, and is no remnant of a transaction that has failed."""
        if len(self.frames) == self.indexed:
            return True
        ends = [number for number, frame in enumerate(self.frames[:-1], 1) if frame.ends_commit]
        last_commit = self.frames[max([self.indexed, *ends]) :]
        return last_commit[-1].ends_commit and all([frame.is_valid for frame in last_commit])


def survey(wal: Path, index_path: Path, index: walfile.Index | None) -> Survey | None:
    """Return None unless the WAL has a bad header or committed frame, and room for all frames. Raises OSError."""
    log = walfile.read_log(wal)
    has_bad_header = log is None or (index is not None and index.is_newer_than(log.salt))
    if has_bad_header and index is not None and index.frames:
        log = walfile.Log(wal, index.salt, PAGE_BYTES, index.order)
    if log is None or log.page_bytes != PAGE_BYTES:
        return None
    if log.has_later_frames():
        return None  # The valid frames are those of an earlier WAL.
    frames = list(log.read_frames())
    # The second frame is beyond the header's block, and any later WAL would have overwritten it.
    if has_bad_header and not any([frame.is_current for frame in frames[1:2]]):
        return None
    indexed, copied = (index.frames, index.copied) if index is not None and index.salt == log.salt else (0, 0)
    if indexed > len(frames):
        return None
    current = [number for number, frame in enumerate(frames, 1) if frame.is_current]
    committed = max([indexed, *[number for number in current if frames[number - 1].ends_commit]])
    bad = 0 if has_bad_header else next((number for number, frame in enumerate(frames, 1) if not frame.is_valid), None)
    if bad is None or (bad > indexed and log.commits_beyond(bad - 1, 2) < 2):
        return None  # The last commit may be torn.
    ends = [number for number in current if number >= bad and frames[number - 1].ends_commit]
    if bad > indexed and len(ends) == 2 and not frames[ends[0]].is_valid:
        return None  # A start's commit may be torn too. It overwrites the beginning of a torn one, with the same salt.
    pages = walfile.read_indexed_pages(index_path, indexed)
    if not all([page and (page == frame.page or not frame.is_valid) for page, frame in zip(pages, frames)]):  # noqa: B905
        pages = []
    finding = f"{f'its frame {bad}' if bad else 'its header'} is invalid, so SQLite has lost recent commits"
    is_at_end = not any([bad < number <= committed for number in current])
    end = indexed if committed == indexed else current[-1]
    return Survey(finding, is_at_end, frames[:end], indexed, min(copied, indexed), pages)


@contextlib.contextmanager
def patched_copy(path: Path, failure: StorageError, is_exact: bool) -> Iterator[Path]:
    """Yield a temporary copy of a database with all that its damaged WAL still holds. Raises StorageError and OSError.

    `failure` says why the database could not be read as it is. It is raised if the WAL is not to blame.
    """
    wal, copy = path.with_name(path.name + "-wal"), path.with_name(FILE)
    with walfile.keeping_index(path) as index:
        found = survey(wal, index, walfile.read_index(index)) if walfile.size(wal) else None
    if found is None:
        raise failure
    if not found.has_certain_end():
        raise errors.damaged(wal, "its last commit is in doubt")
    try:
        copy.touch(_FILE_MODE)
        shutil.copyfile(path, copy)
        with wal.open("rb", buffering=0) as source, copy.open("r+b", buffering=0) as target:
            _apply_frames(found, source.fileno(), target.fileno(), is_exact)
        yield copy
    finally:
        copy.unlink(missing_ok=True)


def _apply_frames(found: Survey, wal: int, copy: int, is_exact: bool) -> None:
    for position, frame in enumerate(found.frames[found.copied :], found.copied):
        page = frame.page if frame.is_valid else next(iter(found.pages[position : position + 1]), None)
        # A lost block also takes the next frame's header. Otherwise most of the page is probably intact.
        is_usable = all([each.is_current for each in found.frames[position : position + 2]])
        # An older first page does no harm. It has the same schema, and its page count is replaced below.
        if page is None and is_exact:
            os.ftruncate(copy, PAGE_BYTES)  # The frame may have held any page.
        elif page is not None and (frame.is_valid or (page > 1 and is_usable and not is_exact)):
            _write(copy, os.pread(wal, PAGE_BYTES, frame.offset), (page - 1) * PAGE_BYTES)
        elif page is not None and page > 1 and is_exact:
            _write(copy, bytes(PAGE_BYTES), (page - 1) * PAGE_BYTES)
    _write(copy, _WITHOUT_WAL, _VERSIONS_AT)
    _write(copy, (os.fstat(copy).st_size // PAGE_BYTES).to_bytes(4, "big"), _PAGE_COUNT_AT)


def _write(descriptor: int, data: bytes, offset: int) -> None:
    while data:
        written = os.pwrite(descriptor, data, offset)
        data, offset = data[written:], offset + written
