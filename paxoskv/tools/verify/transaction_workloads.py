"""The list-append and bank workloads: what each call does, and how it appears in a history of transactions."""

import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import ClassVar, Final, NamedTuple

import paxoskv
from paxoskv import check
from paxoskv.check.transactions.history import BANK, LIST_APPEND
from paxoskv.core.errors import PaxosKVError

_STEPS_MAX: Final = 5
_APPENDS_PER_LIST: Final = 32
"""Short lists keep the history small, and an answer within the size that a node stores for resends."""
_LISTS_PER_FINAL_READ: Final = 50
_BALANCE: Final = 1000
_AMOUNT_MAX: Final = 500
"""Large enough that accounts run low. Amounts seldom repeat, so an audit shows which transfers came before it."""
_AUDIT_PROBABILITY: Final = 0.35


class DrawnCall(NamedTuple):
    """One call of the client, which is one transaction in the history."""

    kind: str
    perform: Callable[[paxoskv.Client, check.TransactionCall, float], Awaitable[None]]
    """Takes a timeout. It records its writes before it sends them, and leaves the outcome to its caller."""


class _Declined(Exception):
    """A transfer would have overdrawn its source."""


class Workload:
    """Draws calls and records them. The histories name keys without `prefix`."""

    model: ClassVar[str]
    essential_kinds: ClassVar[tuple[str, ...]]
    """The kinds of call without which a history says nothing about transactions."""

    def __init__(self, prefix: bytes, now: Callable[[], float]) -> None:
        self.recorder = check.TransactionRecorder(self.model, now)
        self.outcomes: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """Calls by kind and outcome."""
        self.errors: Counter[str] = Counter()
        """The failed and unanswered calls by error code."""
        self.final_reads_missed: int | None = None
        """None until the final reads have ended."""
        self._prefix = prefix

    def draw(self, rng: random.Random) -> DrawnCall:
        """Return a random call."""
        raise NotImplementedError

    def final_reads(self) -> list[DrawnCall]:
        """Return calls that together read every key that was used."""
        raise NotImplementedError

    async def record(self, kv: paxoskv.Client, client: int | str, call: DrawnCall, timeout: float) -> bool:
        """Perform and record a call. Return whether it ended without an error."""
        outcome = "unknown"
        with self.recorder.transaction(client=client) as txn:
            try:
                await call.perform(kv, txn, timeout)
                txn.committed()
                outcome = "ok"
            except _Declined:
                txn.failed()
                outcome = "declined"
            except PaxosKVError as error:
                self.errors[error.code] += 1
                if error.definite:
                    txn.failed()
                    outcome = "failed"
            finally:
                self.outcomes[call.kind][outcome] += 1
        return outcome in ("ok", "declined")

    def _key(self, name: str) -> bytes:
        return self._prefix + name.encode()


class ListAppend(Workload):
    """Appends unique numbers to lists and reads them, in transactions and with single-key operations."""

    model = LIST_APPEND
    essential_kinds = ("atomic", "snapshot")

    def __init__(self, lists: int, prefix: bytes, now: Callable[[], float]) -> None:
        super().__init__(prefix, now)
        self._appends = {f"list-{number}": 0 for number in range(lists)}
        """The number of appends drawn for every list so far."""
        self._active = list(self._appends)
        self._elements = itertools.count(1)

    def draw(self, rng: random.Random) -> DrawnCall:
        """Every transaction has at least two keys, and may use a key more than once."""
        [kind] = rng.choices(("atomic", "snapshot", "append", "get"), (5, 2, 2, 2))
        names = rng.sample(self._active, 2) + rng.choices(self._active, k=rng.randint(0, _STEPS_MAX - 2))
        if kind == "get":
            return DrawnCall(kind, partial(self._get, names[0]))
        if kind == "append":
            return DrawnCall(kind, partial(self._append, names[0], self._draw_element(names[0])))
        if kind == "snapshot":
            return DrawnCall(kind, partial(self._snapshot, names))
        steps = [
            (name, self._draw_element(name) if index == 0 or rng.random() < 0.5 else None)
            for index, name in enumerate(names)
        ]
        rng.shuffle(steps)
        return DrawnCall(kind, partial(self._atomic, steps))

    def final_reads(self) -> list[DrawnCall]:
        """Retired lists are read too, because no other read follows their last appends."""
        names = list(self._appends)
        return [
            DrawnCall("final read", partial(self._snapshot, names[first : first + _LISTS_PER_FINAL_READ]))
            for first in range(0, len(names), _LISTS_PER_FINAL_READ)
        ]

    def _draw_element(self, name: str) -> int:
        """Return a new element for a list, and replace the list with an empty one once it is full."""
        self._appends[name] += 1
        if self._appends[name] == _APPENDS_PER_LIST:
            successor = self._active[self._active.index(name)] = f"list-{len(self._appends)}"
            self._appends[successor] = 0
        return next(self._elements)

    async def _get(self, name: str, kv: paxoskv.Client, txn: check.TransactionCall, timeout: float) -> None:
        txn.read(name, _parse_list((await kv.get(self._key(name), timeout=timeout)).value))

    async def _append(
        self, name: str, element: int, kv: paxoskv.Client, txn: check.TransactionCall, timeout: float
    ) -> None:
        txn.append(name, element)
        await kv.append(self._key(name), b"%d " % element, timeout=timeout)

    async def _snapshot(
        self, names: Sequence[str], kv: paxoskv.Client, txn: check.TransactionCall, timeout: float
    ) -> None:
        for name, entry in zip(names, await kv.snapshot(map(self._key, names), timeout=timeout), strict=True):
            txn.read(name, _parse_list(entry.value))

    async def _atomic(
        self, steps: Sequence[tuple[str, int | None]], kv: paxoskv.Client, txn: check.TransactionCall, timeout: float
    ) -> None:
        """Each step is a list with the element to append to it, or with None to read it."""
        atomic = kv.atomic()
        for name, element in steps:
            atomic.get(self._key(name)) if element is None else atomic.append(self._key(name), b"%d " % element)
        results = None
        try:
            results = await atomic.commit(timeout=timeout)
        finally:
            # The steps must be recorded in order, so the appends wait for the reads. This runs on cancellation too,
            # and the history is taken only after all clients have ended.
            for index, (name, element) in enumerate(steps):
                if element is not None:
                    txn.append(name, element)
                elif results is not None:
                    value = results[index].value
                    assert not isinstance(value, int)
                    txn.read(name, _parse_list(value))


class Bank(Workload):
    """Transfers money between accounts without overdrafts, and audits all balances."""

    model = BANK
    essential_kinds = ("transfer", "audit")

    def __init__(self, accounts: int, prefix: bytes, now: Callable[[], float]) -> None:
        super().__init__(prefix, now)
        self._names = [f"account-{number}" for number in range(accounts)]

    async def open_accounts(self, kv: paxoskv.Client) -> None:
        """Store the initial balances. Raises PaxosKVError, also if the cluster has no transactions."""
        atomic = kv.atomic()
        for name in self._names:
            atomic.put(self._key(name), b"%d" % _BALANCE)
            self.recorder.initially(name, _BALANCE)
        await atomic.commit()

    def draw(self, rng: random.Random) -> DrawnCall:
        """Half of the transfers declare their keys to `transact`. The others read them one by one."""
        if rng.random() < _AUDIT_PROBABILITY:
            return DrawnCall("audit", self._audit)
        source, target = rng.sample(self._names, 2)
        return DrawnCall(
            "transfer", partial(self._transfer, source, target, rng.randint(1, _AMOUNT_MAX), rng.random() < 0.5)
        )

    def final_reads(self) -> list[DrawnCall]:
        """One audit."""
        return [DrawnCall("final read", self._audit)]

    async def _audit(self, kv: paxoskv.Client, txn: check.TransactionCall, timeout: float) -> None:
        entries = await kv.snapshot(map(self._key, self._names), timeout=timeout)
        for name, entry in zip(self._names, entries, strict=True):
            txn.read(name, _parse_balance(entry.value))

    async def _transfer(
        self,
        source: str,
        target: str,
        amount: int,
        declares_keys: bool,
        kv: paxoskv.Client,
        txn: check.TransactionCall,
        timeout: float,
    ) -> None:
        keys = self._key(source), self._key(target)

        async def move(tx: paxoskv.Transaction) -> None:
            balances = [_parse_balance(await tx.get(key)) or 0 for key in keys]
            if balances[0] < amount:
                raise _Declined
            tx.put(keys[0], b"%d" % (balances[0] - amount))
            tx.put(keys[1], b"%d" % (balances[1] + amount))

        # All runs of `move` make the same transfer and at most one may commit, so they are recorded as one.
        txn.transfer(source, target, amount)
        await kv.transact(move, keys=keys if declares_keys else (), timeout=timeout)


def _parse_list(value: bytes | None) -> list[int | str] | None:
    """A damaged element stays text, which the checker reports as a value that nobody wrote."""
    if value is None:
        return None
    return [int(word) if word.isdigit() else word.decode(errors="backslashreplace") for word in value.split()]


def _parse_balance(value: bytes | None) -> int | None:
    """A damaged balance counts as absent, which the checker reports as missing money."""
    return int(value) if value is not None and value.removeprefix(b"-").isdigit() else None
