"""Serves `paxoskv restore`.

RESTORE_KEY binds the cluster to one file and holds the progress, so any node can serve any step. Every step is
idempotent. A key is only created, never overwritten, so a repeated block cannot replace a client's newer value.

An abandon changes the record, which every block checks first. Blocks that have passed the check are still written, so
the command then drains each node before it tells the operator that the keys can be deleted.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from paxoskv.core import errors, operations
from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.scan import ScanOperation
from paxoskv.core.system_keys import is_system_key
from paxoskv.frontends.access import Session
from paxoskv.frontends.future_target import raise_if_error
from paxoskv.server.admin.restore_state import RestoreState
from paxoskv.server.admin.user_calls import UserCalls
from paxoskv.server.clients.calls import Access
from paxoskv.server.context import NodeContext
from paxoskv.server.dispatcher import Dispatcher
from paxoskv.wire import backup as wire

_IF_ABSENT: Final = 0
_ABANDONED: Final = "the restore was abandoned with `paxoskv restore --abandon`; the cluster has only part of the file"


class _BlockReply:
    """The reply target of all puts of one block. `done` ends with the last result or the first error."""

    def __init__(self, puts: int) -> None:
        self.done: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self.answered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Ends with the last result, even after an error or after the call was cancelled."""
        self._left = puts

    def completed(self, token: None, result: Result) -> bool:
        """Count a result. A failed condition means that the key exists already."""
        self._left -= 1
        if not self._left:
            self.answered.set_result(None)
        if (result.status >= operations.ERROR_STATUS_MIN or not self._left) and not self.done.done():
            self.done.set_result(result)
        return False

    def flush(self) -> None:
        """Do nothing: results are not buffered."""


class RestoreCalls:
    """The steps of a restore. All need the admin right."""

    def __init__(
        self,
        context: NodeContext,
        dispatcher: Dispatcher,
        state: RestoreState,
        users: UserCalls,
        raise_version_floor: Callable[[int], Awaitable[None]],
    ) -> None:
        self._context = context
        self._state = state
        self._users = users
        self._dispatcher = dispatcher
        self._raise_version_floor = raise_version_floor
        self._writing: dict[asyncio.Future[None], None] = {}

    def register(self) -> None:
        """Add the calls to the dispatcher."""
        calls = self._dispatcher.calls
        calls.register(wire.RESTORE_USERS, wire.RestoreUsers, self._add_users, Access.ADMIN)
        calls.register(wire.BEGIN_RESTORE, wire.BeginRestore, self._begin, Access.ADMIN)
        calls.register(wire.RESTORE_BLOCK, wire.RestoreBlock, self._write_block, Access.ADMIN)
        calls.register(wire.SAVE_PROGRESS, wire.RestoreProgress, self._save_progress, Access.ADMIN)
        calls.register(wire.ABANDON_RESTORE, type(None), self._abandon, Access.ADMIN)
        calls.register(wire.DRAIN_RESTORE, type(None), self._drain, Access.ADMIN)

    async def _add_users(self, caller: Session, request: wire.RestoreUsers) -> wire.RestoredUsers:
        """Add the users of a file whose keys can be restored, or were restored into a cluster that is still open."""
        self._check_limits(request.longest_key, request.longest_value)
        progress, _ = await self._state.read()
        is_restored = progress is not None and progress.finished and progress.digest == request.digest
        # In a cluster that has users, a repeated command would bring back those that were removed since.
        keys_already_restored = is_restored and not self._dispatcher.access.has_users and not await self._is_empty()
        if not keys_already_restored:
            await self._admit_file(request.digest, progress)
        table = await self._users.restore(caller, request.table)
        kept = sorted(name for name, user in request.table.users.items() if table.users[name] != user)
        return wire.RestoredUsers(kept, table.allows_anonymous, keys_already_restored)

    async def _begin(self, caller: Session, request: wire.BeginRestore) -> int:
        """Claim the cluster, and return the number of entries that need not be sent again."""
        author = caller.user
        self._check_limits(request.longest_key, request.longest_value)
        progress, version = await self._state.read()
        if progress and progress.abandoned and request.run and progress.run == request.run:
            raise errors.BadRequest(_ABANDONED)
        done = await self._admit_file(request.digest, progress)
        # Blocks are accepted once the claim is stored, so the version floor must come first.
        await self._raise_version_floor(request.version_floor)
        await self._store(wire.RestoreProgress(request.digest, done, run=request.run), version)
        self._context.log.info("restore started", resumed_at=done, by=author or "anonymous")
        return done

    async def _admit_file(self, digest: bytes, progress: wire.RestoreProgress | None) -> int:
        """Return how many of a file's entries are written. Raises BadRequest if the cluster cannot take the rest."""
        if progress and not progress.finished and progress.digest != digest:
            raise errors.BadRequest(
                "the restore of another file is unfinished; finish it, or run `paxoskv restore --abandon`"
            )
        if await self._is_empty():
            return 0
        if progress and progress.abandoned:
            raise errors.BadRequest(
                "the cluster is not empty, and its last restore was abandoned; restore into a new cluster, or "
                f"first remove every key with `{wire.DELETE_ALL_KEYS}`"
            )
        if progress is None or progress.digest != digest:
            raise errors.BadRequest("the cluster is not empty; restore into a new cluster")
        if progress.finished:
            raise errors.BadRequest("the cluster is not empty: this file has already been restored into it")
        return progress.keys

    async def _write_block(self, caller: Session, request: wire.RestoreBlock) -> int:
        """Create the keys, and return how many were skipped because they have expired."""
        # The deadline precedes the check of the claim, so that no put runs for longer after an abandon.
        now_ms, deadline = self._dispatcher.clock.expiry_ms(), self._deadline()
        puts = []
        for key, value, _, expires_at in request.entries:
            self._check_limits(len(key), len(value))
            if is_system_key(key):
                raise errors.BadRequest("a restore cannot write the cluster's own records")
            if not 0 < expires_at <= now_ms:
                puts.append(Operation(operations.PUT, key, value, _IF_ABSENT, deadline, expiry=expires_at or None))
        progress, _ = await self._read_claim(request.digest, request.run)
        if progress.finished:
            raise errors.BadRequest("the restore has already finished")
        if puts:
            target = _BlockReply(len(puts))
            for put in puts:
                put.target = target
            self._writing[target.answered] = None
            target.answered.add_done_callback(self._writing.pop)
            self._dispatcher.submit(puts, caller)
            raise_if_error(await target.done)
        return len(request.entries) - len(puts)

    async def _save_progress(self, caller: Session, request: wire.RestoreProgress) -> int:
        """Advance the progress, and return the number of entries done."""
        progress, version = await self._read_claim(request.digest, request.run)
        if (request.finished, request.keys) > (progress.finished, progress.keys):
            await self._store(request, version)
        if request.finished:
            await self._state.wait_for_peers()  # A health check may follow at once.
        return max(request.keys, progress.keys)

    async def _abandon(self, caller: Session, request: None) -> wire.RestoreProgress:
        """End an unfinished restore. Return the last restore's record, or an empty finished one if there is none."""
        author = caller.user
        while True:
            progress, version = await self._state.read()
            if progress is None or progress.finished:
                return progress or wire.RestoreProgress(bytes(32), finished=True)
            if await self._state.replace(progress.abandon(), version):
                self._context.log.info("abandoning the restore", by=author or "anonymous")
                return progress.abandon()

    async def _drain(self, caller: Session, request: None) -> None:
        """Return once this node writes no more blocks of a restore that has been abandoned."""
        await self._state.read()  # This also stops blocks whose older read of the claim is still under way.
        if self._writing:
            await asyncio.wait(list(self._writing))

    async def _read_claim(self, digest: bytes, run: bytes) -> tuple[wire.RestoreProgress, int]:
        progress, version = await self._state.read()
        if progress and progress.abandoned:
            raise errors.BadRequest(_ABANDONED)
        if progress is None or progress.digest != digest:
            raise errors.BadRequest("no restore of this file has begun, or it was abandoned")
        # The keys that an earlier run counts as written may have been deleted since. An empty id is no wildcard.
        if progress.run != run:
            raise errors.BadRequest("a later `paxoskv restore` of this file has taken over")
        return progress, version

    async def _store(self, progress: wire.RestoreProgress, if_version: int) -> None:
        if not await self._state.replace(progress, if_version):
            raise errors.Unavailable("another restore is running")

    async def _is_empty(self) -> bool:
        start: bytes | None = b""
        while start is not None:
            page = ScanOperation(start, None, keys_only=True, deadline=self._deadline())
            await self._dispatcher.read_page(page)
            if not all(is_system_key(item.key) for item in page.items):
                return False
            start = page.following
        return True

    def _check_limits(self, key_bytes: int, value_bytes: int) -> None:
        if key_bytes > self._dispatcher.key_bytes_max:
            raise _too_long("key", key_bytes)
        if value_bytes > self._dispatcher.value_bytes_max:
            raise _too_long("value", value_bytes)

    def _deadline(self) -> float:
        return self._dispatcher.now() + wire.STEP_S_MAX


def _too_long(part: str, size: int) -> errors.OutOfLimits:
    return errors.OutOfLimits(f"the backup has a {part} of {size:,} bytes; raise {part}_bytes_max in cluster.toml")
