"""Serves pages of this node's records to a node that syncs or bootstraps."""

from collections.abc import Callable, Mapping, Sequence

from paxoskv.core.scan import LocalPages
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.context import Context
from paxoskv.paxos.messages import Message, SyncPage, SyncRequest
from paxoskv.paxos.records import parse


class PageSource:
    """Answers `SyncRequest`. `load` requests records from storage, and `reply` sends to a peer or to this node."""

    def __init__(
        self,
        context: Context,
        acceptor: Acceptor,
        pages: LocalPages,
        load: Callable[[Sequence[bytes]], None],
        reply: Callable[[int, list[Message]], None],
    ) -> None:
        self._context = context
        self._acceptor = acceptor
        self._pages = pages
        self._load = load
        self._reply = reply

    def on_sync_request(self, sender: int, request: SyncRequest) -> None:
        """Read a page and send the records that the sender needs."""

        def found(keys: Sequence[bytes], blobs: Mapping[bytes, bytes], following: bytes | None) -> None:
            if request.epoch == self._context.epoch:  # A later map may have started a purge.
                self._reply(sender, [self._build(sender, request, keys, blobs, following)])

        if not self._context.joining:
            self._pages.page(request.start, None, found, self._context.now)

    def _select(self, sender: int, keys: Sequence[bytes]) -> Sequence[bytes]:
        """Return the keys that move from this node to the sender. A bootstrapping node needs all keys."""
        node, placement = self._context.node, self._context.placement
        if placement.map.move is None:
            return keys
        groups = {group for group in placement.groups if group.is_joint and node in group.old and sender in group.new}
        return [key for key in keys if placement.replicas(key) in groups]

    def _build(
        self,
        sender: int,
        request: SyncRequest,
        keys: Sequence[bytes],
        blobs: Mapping[bytes, bytes],
        following: bytes | None,
    ) -> SyncPage:
        records = self._acceptor.records
        wanted = self._select(sender, keys)
        # A record that was evicted during the scan ends this page, and is loaded for the next.
        self._load(records.missing([key for key in wanted if key not in blobs]))
        # A promise may be reported before it is durable, but a vote may not (D1).
        durable = zip(
            *self._acceptor.store.read([key for key in wanted if key in records.resident], use=False), strict=True
        )
        rows: list[tuple[bytes, int, int, bytes]] = []
        room = self._context.capacity.page_bytes
        examined = len(keys)
        for key in wanted:
            record = records.resident.get(key)
            if room < 0 or (record is None and key not in blobs):
                following, examined = key, keys.index(key)
                break
            if record is None:
                promised, version, register = parse(key, blobs[key])
            else:
                promised, (version, register) = record.promised, next(durable)
            if promised:
                rows.append((key, promised, version, register))
                room -= len(key) + len(register) + 24
        return SyncPage(
            request.number,
            request.start,
            tuple([row[0] for row in rows]),
            tuple([row[1] for row in rows]),
            tuple([row[2] for row in rows]),
            tuple([row[3] for row in rows]),
            following,
            self._acceptor.floor,
            epoch=request.epoch,
            fraction=examined / max(records.estimated_count, examined, 1),
            time_floor=self._acceptor.time_floor,
        )
