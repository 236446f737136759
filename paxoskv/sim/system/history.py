"""Records the calls of all clients, and checks them."""

import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from paxoskv import check
from paxoskv.check.history import Answer, Argument, Operation
from paxoskv.sim.engine.simulation import Failure
from paxoskv.sim.history.judge import judge
from paxoskv.sim.history.transaction import Action, RecordedTransaction, Reply
from paxoskv.sim.system.loop import Scheduler

TOKEN: Final = re.compile(rb"<\d+>")
TRANSACTION_PREFIX: Final = b"txn/"
"""Keys that transactions use."""
LEDGER_PREFIX: Final = b"ledger/"
"""Keys to which clients only append, with a unique token each time."""
# Search states per key. Many unknown outcomes make the search exponential, and such a key is left undecided.
_BUDGET: Final = 5000
_TRANSACTIONS_BUDGET: Final = 100_000


class History:
    """A call counts as unknown until it is completed, which covers cancelled calls and killed clients."""

    def __init__(self, scheduler: Scheduler, log: Callable[[str, str], None]) -> None:
        self.operations: dict[int, Operation] = {}
        """By number. Operations and transactions are numbered together."""
        self.transactions: list[RecordedTransaction] = []
        self.keys: dict[bytes, None] = {}
        """The keys of all calls so far."""
        self._scheduler = scheduler
        self._tokens = 0
        self._log = log

    def new_token(self) -> bytes:
        """Return a unique value or suffix."""
        self._tokens += 1
        return b"<%d>" % self._tokens

    def begin(self, client: str, kind: str, key: bytes, argument: Argument = None, condition: Argument = None) -> int:
        """Record the start of a call, and return its number."""
        number = self._next_number()
        self.keys[key] = None
        now = self._scheduler.now
        self.operations[number] = Operation(number, client, kind, key, now, None, "unknown", argument, condition)
        self._log(client, f"call {number}: {kind} {key!r} argument={argument!r} condition={condition!r}")
        return number

    def complete(self, number: int, outcome: str, result: Answer = None, version: int | None = None) -> None:
        """Record a call's outcome, in the terms of `check.Operation`."""
        call = self.operations[number]
        self._log(str(call.client), f"call {number} ended: {outcome} result={result!r} version={version}")
        if outcome != "unknown":
            now = self._scheduler.now
            self.operations[number] = replace(call, finish=now, outcome=outcome, result=result, version=version)

    def record_read(self, client: str, key: bytes, start: float, value: bytes | None, version: int) -> None:
        """Record that a scan or watch has seen a key's state at some time since `start`."""
        number, now = self._next_number(), self._scheduler.now
        self.operations[number] = Operation(number, client, "get", key, start, now, "ok", None, None, value, version)
        self._log(client, f"read {number}: {key!r} value={value!r} version={version}")

    def begin_transaction(
        self, client: str, kind: str, actions: Sequence[Action], start: float | None = None
    ) -> RecordedTransaction:
        """Record the start of a transaction, by default now."""
        call = RecordedTransaction(
            self._next_number(), client, kind, actions, self._scheduler.now if start is None else start
        )
        self.transactions.append(call)
        self._log(client, str(call))
        return call

    def complete_transaction(
        self, call: RecordedTransaction, outcome: str, replies: Sequence[Reply] = (), refused: int | None = None
    ) -> None:
        """Record a transaction's outcome, in the terms of `RecordedTransaction`."""
        if outcome != "unknown":
            call.finish, call.outcome, call.replies, call.refused = self._scheduler.now, outcome, replies, refused
        self._log(call.client, f"{call} ended: {outcome}")

    def _next_number(self) -> int:
        return len(self.operations) + len(self.transactions) + 1

    def outcomes(self) -> Counter[str]:
        """Count the calls that were answered, failed definitely, or have an unknown outcome."""
        outcomes = [each.outcome for each in self.operations.values()] + [each.outcome for each in self.transactions]
        return Counter([outcome if outcome in ("failed", "unknown") else "ok" for outcome in outcomes])

    def judge(self, trusts_clocks: bool) -> tuple[Failure | None, int]:
        """Return the first violation, if any, and the number of keys that the checker left undecided."""
        shared = [
            RecordedTransaction.of_operation(each)
            for each in self.operations.values()
            if each.key.startswith(TRANSACTION_PREFIX)
        ]
        if failure := self._check_ledgers():
            return failure, 0
        if found := judge([*shared, *self.transactions], TOKEN, trusts_clocks, _TRANSACTIONS_BUDGET):
            return Failure(found.kind, found.message), 0
        others = [each for each in self.operations.values() if not each.key.startswith(TRANSACTION_PREFIX)]
        result = check.check(check.History(others), budget=_BUDGET)
        undecided = sum([key.verdict is check.Verdict.UNKNOWN for key in result.keys])
        for violation in result.violations:
            return Failure("illegal", f"key {violation.key.decode()}: {violation.sentence}"), undecided
        return None, undecided

    def _check_ledgers(self) -> Failure | None:
        """Check at-most-once execution and definite errors directly, since the checker may leave a key undecided."""
        ledger = [each for each in self.operations.values() if each.key.startswith(LEDGER_PREFIX)]
        appends = [each for each in ledger if each.kind == "append"]
        for read in ledger:
            if read.kind != "get" or read.outcome != "ok":
                continue
            value = read.result if isinstance(read.result, bytes) else b""
            counts = Counter(TOKEN.findall(value))
            for append in appends:
                assert isinstance(append.argument, bytes)
                count, what = counts[append.argument], f"call {append.number}, an append to {append.key.decode()},"
                is_due = append.outcome == "ok" and append.finish is not None and append.finish < read.start
                if count > 1:
                    return Failure("duplicate", f"{what} took effect {count} times")
                if count and append.outcome == "failed":
                    return Failure("indefinite", f"{what} got a definite error and took effect")
                if not count and is_due and append.key == read.key:
                    return Failure("lost", f"{what} was acknowledged, but call {read.number} does not see it")
        return None
