"""What the function of `transact` sees: the values that it has read, overlaid with its buffered writes."""

from collections.abc import Awaitable, Callable

from paxoskv.client.arguments import Data, Seconds, Value, bytes_of, expiry_of, key_text, value_of
from paxoskv.client.results import Entry
from paxoskv.client.transactions.execution import check_counts
from paxoskv.core.errors import BadRequest
from paxoskv.core.operations import DELETE, KEEP, PUT
from paxoskv.core.transaction import KEYS_MAX, Action


class Workspace:
    """The state of one run of the function. It does no I/O."""

    def __init__(self, snapshot: dict[bytes, Entry], is_one_state: bool = True) -> None:
        """`snapshot` has the keys that were read in advance, at one moment if `is_one_state`."""
        self.reads: dict[bytes, Entry] = {}
        self.writes: dict[bytes, Action] = {}
        self.keys: dict[bytes, None] = {}
        """The keys that were read or written, in order."""
        self.is_open = True
        self.snapshot = snapshot
        self._is_one_state = is_one_state

    @property
    def has_read_one_state(self) -> bool:
        """Whether the reads are known to show the keys at one moment."""
        return len(self.reads) <= 1 or (self._is_one_state and self.reads.keys() <= self.snapshot.keys())

    def needs_read(self, key: bytes) -> bool:
        """Whether `record_read` must come before `value_of`."""
        self._check(key)
        return key not in self.writes and key not in self.reads and key not in self.snapshot

    def record_read(self, key: bytes, entry: Entry) -> None:
        """Keep a key's state, unless a concurrent read of it was first."""
        self._touch(key)
        self.reads.setdefault(key, entry)

    def value_of(self, key: bytes) -> bytes | None:
        """Return the key's value as this run sees it."""
        if (write := self.writes.get(key)) is not None:
            assert not isinstance(write.argument, int)
            return write.argument
        if key not in self.reads:
            self.record_read(key, self.snapshot[key])
        return self.reads[key].value

    def write(self, action: Action) -> None:
        """Buffer a put or a delete, in place of the key's earlier one."""
        self._touch(action.key)
        if action.expiry == KEEP and (earlier := self.writes.get(action.key)) is not None:
            action = Action(PUT, action.key, action.argument, None, earlier.expiry, earlier.lifetime_ms)
        self.writes[action.key] = action

    def _touch(self, key: bytes) -> None:
        self._check(key)
        self.keys[key] = None

    def _check(self, key: bytes) -> None:
        if not self.is_open:
            raise BadRequest("this transaction has ended; use it only until its function returns")
        if len(self.keys) >= KEYS_MAX:
            check_counts(len(self.keys) + (key not in self.keys), 0)


class _Writes:
    def __init__(self, workspace: Workspace) -> None:
        self._workspace = workspace

    def put(self, key: Data, value: Value, *, ttl: Seconds | None = None, keep_ttl: bool = False) -> None:
        """Set a key's value when the transaction commits. See `Client.put`."""
        data = value_of(value)
        self._workspace.write(Action(PUT, bytes_of(key, "key"), data, None, *expiry_of(ttl, keep_ttl)))

    def delete(self, key: Data) -> None:
        """Delete a key when the transaction commits. See `Client.delete`."""
        self._workspace.write(Action(DELETE, bytes_of(key, "key")))


class BlockingTransaction(_Writes):
    """The argument of a plain function in `BlockingClient.transact()` or `Client.transact()`. See `Transaction`."""

    def __init__(self, workspace: Workspace, read: Callable[[bytes], Entry]) -> None:
        super().__init__(workspace)
        self._read = read

    def get(self, key: Data) -> bytes | None:
        """See `Transaction.get`. This returns the value itself, not an awaitable or an `Entry`."""
        name = bytes_of(key, "key")
        if self._workspace.needs_read(name):
            self._workspace.record_read(name, self._read(name))
        return self._workspace.value_of(name)


class Transaction(_Writes):
    """The argument of the function in `Client.transact()`: its reads, overlaid with its buffered writes.

    It is valid for one run of the function. Using it afterwards raises `BadRequest`, and touching more than 1,000 keys
    raises `OutOfLimits`. Only `get()` is awaited: `put()` and `delete()` just buffer a write.
    """

    def __init__(self, workspace: Workspace, read: Callable[[bytes], Awaitable[Entry]]) -> None:
        super().__init__(workspace)
        self._read = read
        # A lambda may be a plain or an async function, so the two are told apart by when they call `get`: an async
        # function runs only once its result is awaited.
        self._is_awaited = False

    def get(self, key: Data) -> Awaitable[bytes | None]:
        """Read a key, and make the commit depend on its version. A key that this run has written is not read.

        An async function awaits the result. A plain function gets the value itself. Unlike `Client.get()`, this
        gives the bare value, not an `Entry`.

        Args:
            key: The key to read.

        Returns:
            The value that this run last wrote, or else the stored value. `None` means that the key is absent.

        Raises:
            BadRequest: A plain function of the asyncio client asked for a key that is not in `keys`.
        """
        name = bytes_of(key, "key")
        if self._is_awaited:
            return self._get(name)
        if self._workspace.needs_read(name):
            raise BadRequest(
                f"a plain function cannot wait for key {key_text(name)}; list it in keys, or use async def"
            )
        return self._workspace.value_of(name)  # type: ignore[return-value]

    async def _get(self, key: bytes) -> bytes | None:
        if self._workspace.needs_read(key):
            self._workspace.record_read(key, await self._read(key))
        return self._workspace.value_of(key)
