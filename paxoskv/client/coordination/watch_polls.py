"""A watch as a sequence of long polls. After any failure it continues on another node."""

from typing import Final

from paxoskv.client.coordination.store import is_transient
from paxoskv.client.link import Link
from paxoskv.client.routing import Router
from paxoskv.core.errors import BadRequest, PaxosKVError
from paxoskv.core.watch.messages import CLOSE, CONFIRM, PLAIN_FIELDS, WAIT, WATCH_CALL, Batch, Poll
from paxoskv.wire.net.machine import current_machine

_BACKOFF_S: Final = 0.5


class Polls:
    """One watch's polls, one at a time."""

    def __init__(self, router: Router, key: bytes, is_prefix: bool) -> None:
        self.link: Link | None = None
        """The node that has the watch, if any."""
        self._router = router
        self._poll = Poll(b"", key, is_prefix, WAIT)
        self._tried: set[Link] = set()
        self._is_scanning = False

    @property
    def can_confirm(self) -> bool:
        """Whether the node can be asked to answer although nothing has changed."""
        return self.link is None or not self.link.has_plain_watches

    async def next_batch(self, waits: bool) -> Batch:
        """Poll once. Without `waits`, the node answers at once. After an error, the next call tries another node."""
        link = self.link = self.link or self._choose()
        if link is None:
            await self._router.back_off(_BACKOFF_S)
            raise self._router.unreachable(_BACKOFF_S)
        try:
            batch = await self._call(link, self._poll._replace(action=WAIT if waits else CONFIRM))
        except PaxosKVError as error:
            if is_transient(error):
                self._tried.add(link)
                self.close()
            raise
        if not batch.unread:  # Otherwise the other nodes get their turn, since they may reach more shards.
            self._tried.clear()
        self._poll = self._poll._replace(cursor=batch.cursor)  # Starting over could starve the last keys (W5).
        return batch

    def close(self) -> None:
        """Make the node forget the watch. Cancelling a poll is not enough, since its reply may be on the way."""
        link, self.link = self.link, None
        if link is not None and not link.has_plain_watches:
            link.notify(WATCH_CALL, self._poll._replace(action=CLOSE))

    def _choose(self) -> Link | None:
        router, key = self._router, self._poll.key
        router.check_open()
        # Routed like a write: a Raft follower may learn of a commit only with the next heartbeat.
        link = router.pick(key, self._tried, False)
        if link is None or not link.usable:
            router.check_reachable()
            self._tried.clear()
            return None
        if key or not self._poll.is_prefix:
            link.check(key, None, None)
        router.has_sent = True
        # A new id, because the reply to the last poll may have been lost.
        self._poll = self._poll._replace(watch_id=current_machine().rng.randbytes(16))
        return link

    async def _call(self, link: Link, poll: Poll) -> Batch:
        link.check_steadiness()
        if not link.has_plain_watches:
            try:
                return await link.call(WATCH_CALL, poll, Batch, fails_over=True)
            except BadRequest as error:
                if "malformed request" not in str(error):
                    raise
                link.has_plain_watches = True
        batch = await link.call(WATCH_CALL, poll[:PLAIN_FIELDS], Batch, fails_over=True)
        self._is_scanning = (self._is_scanning or batch.begins_scan) and not batch.ends_scan
        return batch._replace(is_current=not self._is_scanning)
