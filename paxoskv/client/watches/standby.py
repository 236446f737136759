"""A standby: a second poll, on another node, that shows which changes the first node has failed to report.

A node that has failed looks like one on which nothing changes. Heartbeats could tell the two apart, but to do so within
a tenth of a second, every idle client would need twenty each second. A standby costs nothing until a key changes. Its
node then reports the key's version. If the watch does not have that version a moment later, the key is *missed*, and
the reader gets it with an ordinary hedged read (W10).

A standby produces no events and passes no verdict on a node. It never scans, and it may lose changes, since the watch's
own polls find every change in the end. A wrong report therefore costs one read, and a missing one only time.
"""

import asyncio
from collections.abc import Iterable
from typing import Final, Protocol

from paxoskv.client.nodes.link import Link
from paxoskv.client.policy import HEAD_START_S, STANDBY_RETRY_S, head_start_s
from paxoskv.client.store import Owner, is_transient
from paxoskv.client.watches.backlog import Backlog
from paxoskv.client.watches.polls import Polls, known_fields
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.watch.messages import CLOSE, STAND_BY, WATCH_CALL, Versions

# How often a watch without a standby looks for room on a connection. A node that connects is noticed at once.
_VACANCY_S: Final = 60.0
# The most standbys on one connection. Its limit on calls must leave room for the watches of a node that fails.
_STANDBYS_MAX: Final = 2000


class Listener(Protocol):
    """A watch's reader."""

    backlog: Backlog

    def announce(self) -> None:
        """Look for missed keys."""


class Standby:
    """Records missed keys in the backlog of each listener, and then tells it."""

    def __init__(self, owner: Owner, polls: Polls, listeners: Iterable[Listener]) -> None:
        self._router, self._background = owner._router, owner._background
        self._polls = polls
        self._listeners = listeners
        self._link: Link | None = None
        self._task = self._background.start(self._run())

    def step_aside(self) -> None:
        """Move to another node if the watch has come to this one. Until the watch is current, it is of use there."""
        if self._link is not None and self._link is self._polls.link:
            self._task.cancel()
            self._link, self._task = None, self._background.start(self._run())

    def close(self) -> None:
        """End the poll, and make its node forget it."""
        self._task.cancel()

    async def _run(self) -> None:
        # A key's standby begins with the current version, so it can start late and spare a brief watch its cost.
        await asyncio.sleep(0 if self._polls.topic.is_prefix else HEAD_START_S)
        failed: list[Link] = []
        while not self._router.closed:
            link = self._link = self._pick(failed)
            if link is None and not failed:
                await self._router.wait_for_node(_VACANCY_S)
            elif link is None:
                failed.clear()
            else:
                try:
                    await self._follow(link)
                except PaxosKVError as error:
                    self._link = None
                    failed.append(link)
                    # A lasting error is left to the watch's own poll, which raises it.
                    await self._router.back_off(STANDBY_RETRY_S if is_transient(error) else _VACANCY_S)

    def _pick(self, failed: list[Link]) -> Link | None:
        unfit = [link for link in self._router.links if link is self._polls.link or not takes_standby(link)]
        return self._router.pick_replica(self._polls.topic.key, unfit + failed)

    async def _follow(self, link: Link) -> None:
        poll = self._polls.topic.new_poll(STAND_BY)
        link.check_bounds(poll.key, None)
        connection = link.connection
        try:
            while link.connection is connection:  # The next one may lead to an older release.
                versions = await link.stand_by(WATCH_CALL, known_fields(link, poll), Versions)
                lacking = {each: keys for each in self._listeners if (keys := each.backlog.lacking(versions.keys))}
                if lacking:
                    delay_s = head_start_s(sum([size for _, _, size in next(iter(lacking.values()))]))
                    asyncio.get_running_loop().call_later(delay_s, self._compare, lacking)
                if not versions.has_more:
                    await asyncio.sleep(HEAD_START_S)  # A busy key's changes then share one report.
        finally:
            if link.connection is connection:
                link.notify(WATCH_CALL, known_fields(link, poll._replace(action=CLOSE)))

    def _compare(self, lacking: dict[Listener, list[tuple[bytes, int, int]]]) -> None:
        for listener, keys in lacking.items():
            if missed := listener.backlog.lacking(keys):
                listener.backlog.add_missed(missed)
                listener.announce()


def takes_standby(link: Link) -> bool:
    """Whether the link has a connection with room for another standby."""
    return link.connection is not None and len(link.connection._standby) < _STANDBYS_MAX
