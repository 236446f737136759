"""How a node that is younger than its cluster comes to vote; protocol.md section 7.

It takes the place of one whose disk is gone, and with it that disk's votes: promises, and acceptances that others may
have counted. So it asks the other replicas for all that they have promised and accepted. Until it has that of a quorum
it accepts as anybody does, but what it has promised or accepted is no answer to a question (`Context.joining`).
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from paxoskv.core.scan import LocalPages
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import Copied, Copies
from paxoskv.paxos.records import Record

_PATIENCE_S: Final = 1.0


class _Source:
    """One replica whose records are copied, in the order of their keys."""

    __slots__ = ("attempt", "following", "wake")

    def __init__(self) -> None:
        self.following: bytes | None = b""
        """The key to go on from; None: everything is here."""
        self.attempt = 0
        """How often this page was asked for."""
        self.wake = 0.0


class Bootstrap:
    """Both sides of it: what a node lacks, and what others ask of it."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        pages: LocalPages,
        load: Callable[[Sequence[bytes]], None],
        journal: Callable[[Copied], None],
    ) -> None:
        """`load` asks for records that are not in memory. `journal` takes what the own acceptor was made to adopt."""
        self.counters = {"copied_keys": 0}
        self._context = context
        self._acceptor = acceptor
        self._pages = pages
        self._load = load
        self._journal = journal
        self._sources: dict[int, _Source] = {}
        self._complete = 0
        """The turn with the last of what was lacking."""

    @property
    def caught_up(self) -> bool:
        """All that a quorum had is on the own disk."""
        return 0 < self._complete <= self._acceptor.durable

    def tick(self) -> None:
        """Ask everybody for the next records, again where no answer came."""
        context = self._context
        if not context.joining or self._complete:
            return
        for node in context.placement.replicas(b"").nodes:
            if node in context.up:
                source = self._sources.setdefault(node, _Source())
                if source.following is not None and source.wake <= context.now:
                    self._ask(node, source)
        context.wake_by(context.now + _PATIENCE_S)

    def _ask(self, node: int, source: _Source) -> None:
        assert source.following is not None
        source.wake = self._context.now + _PATIENCE_S * 2.0 ** min(source.attempt, 6)
        source.attempt += 1
        self._context.send(node, Copies(self._context.next_batch(), source.following))

    def on_copies(self, sender: int, message: Copies) -> None:
        """Another node joins."""

        def found(keys: Sequence[bytes], blobs: Mapping[bytes, bytes], following: bytes | None) -> None:
            resident = self._acceptor.records.resident
            # These were saved and have left memory since it was last looked what is in which. They begin the next page.
            self._load(self._acceptor.records.missing([key for key in keys if key not in blobs]))
            rows: list[tuple[bytes, int, int, bytes]] = []
            size = 0
            for key in keys:
                record = resident.get(key)
                if size > self._context.capacity.page_bytes or (record is None and key not in blobs):
                    following = key
                    break
                if record is None:
                    record = Record.from_blob(key, blobs[key])
                    version, register = record.accepted, record.register
                else:
                    # A promise may be ahead of the disk, an acceptance not (D1).
                    [version], [register] = self._acceptor.read([key], use=False)
                if record.promised:
                    rows.append((key, record.promised, version, register))
                    size += len(key) + len(register) + 24
            page = Copied(
                message.number,
                message.start,
                tuple([row[0] for row in rows]),
                tuple([row[1] for row in rows]),
                tuple([row[2] for row in rows]),
                tuple([row[3] for row in rows]),
                following,
                self._acceptor.floor,
            )
            self._context.send(sender, page)

        self._pages.page(message.start, None, found, self._context.now)

    def on_copied(self, sender: int, message: Copied) -> None:
        """Some records of another replica, whose keys are all in memory here."""
        source = self._sources.get(sender)
        # By where it begins, since a page that a former incarnation of this node asked for may have the same number.
        if source is None or source.following != message.start or self._complete:
            return
        acceptor = self._acceptor
        acceptor.adopt(message.keys, message.promised, message.versions, message.registers)
        acceptor.raise_floor(message.floor)
        self._journal(message)
        self.counters["copied_keys"] += len(message.keys)
        source.following = message.following
        source.attempt = 0
        if message.following is not None:
            self._ask(sender, source)
        elif sum([each.following is None for each in self._sources.values()]) >= self._context.quorum:
            self._complete = acceptor.sequence
