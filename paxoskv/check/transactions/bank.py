"""Jepsen's bank workload: transfers move money between accounts, and every read of all accounts shows the same total.

Balances repeat, so a read does not identify the transfers that it saw, and there is no dependency graph.
"""

import itertools
import operator
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, Self

from paxoskv.check.key_value.normal import OutOfBudget
from paxoskv.check.model.model import UNSET, Model, ModelOperation
from paxoskv.check.model.search import ModelTask
from paxoskv.check.transactions.findings import Findings
from paxoskv.check.transactions.history import Atom, Transaction, TransactionHistory
from paxoskv.check.transactions.progress import Progress
from paxoskv.check.transactions.text import label, show
from paxoskv.check.verdict import Verdict

_Amounts = tuple[int, ...]
"""One number per account."""
_AMOUNTS_MAX: Final = 20_000_000
"""The search holds one number per account and transaction, and is not tried beyond this many."""
_UNORDERED_MAX: Final = 200
"""Without real time, any transaction can come next, and a search among more has no chance to finish."""
_EARLY_READS: Final = 9
"""How many reads vote on the total if the first one may have seen half of a transfer."""
_BEFORE_MAX: Final = 3
_REMAINING_MAX: Final = 8


class DeadEnd(NamedTuple):
    """The furthest that the search got."""

    placed: int
    nearby: list[int]
    """The last transactions that were placed, and the earliest that were left."""

    @classmethod
    def between(cls, placed: list[int], remaining: list[int]) -> Self:
        """The dead end after the transactions in `placed`."""
        return cls(len(placed), placed[-_BEFORE_MAX:] + remaining[:_REMAINING_MAX])


class TooLarge(Exception):
    """The search was not tried. The message gives the limit."""


class Bank:
    """Checks the reads of a bank history. An account that a read omits, or shows as nil, has a balance of 0."""

    def __init__(self, history: TransactionHistory, overdrafts: bool | None, progress: Progress) -> None:
        self._history = history
        self._overdrafts = overdrafts
        self._progress = progress
        self.findings = Findings(history.transactions)
        self.warnings: list[str] = []
        self.open_question = ""
        """Why the history cannot pass: no read found an account, or it is open whether a negative balance is legal."""

    def check_reads(self) -> None:
        """Report wrong totals and negative balances."""
        history = self._history
        transactions = history.transactions
        by_finish = sorted(range(len(history)), key=lambda index: transactions[index].deadline)
        reads = {
            index: sum(_balances(transactions[index]).values())
            for index in self._progress.over(by_finish)
            if transactions[index].outcome == "ok" and _is_read(transactions[index])
        }
        if not reads:
            return
        informative = (index for index in self._progress.over(reads) if _shows_account(transactions[index]))
        early = list(itertools.islice(informative, _EARLY_READS))
        if not early:
            self.open_question = "no read found an account, so the history proves nothing"
            if not history.initial:
                self.open_question += "; if the accounts existed, give their balances with --initial"
                return
        if history.initial:
            total, witnesses = sum(balance or 0 for balance in history.initial.values()), []
            template = "{0} read balances that add up to {found}, but the accounts started with {total}."
        else:
            # Later reads have no say: if money vanishes for good, most of them agree on the wrong total.
            voters = early if self._overlaps_transfer(transactions[early[0]]) else early[:1]
            total = Counter(reads[index] for index in voters).most_common(1)[0][0]
            witnesses = [next(index for index in voters if reads[index] == total)]
            template = "{0} read balances that add up to {found}, but {1} read a total of {total}."
            self.warnings.append(
                f"took the total of {show(total)} and the initial balances from the reads; give them with --initial"
            )
        nils = ((index, key) for index in reads for _, key, value in history.transactions[index].steps if value is None)
        for index, account in itertools.islice(nils, 1):
            reader = label(history.transactions[index])
            self.warnings.append(f"{reader} read nil in account {show(account)}; every nil counts as a balance of 0")
        for index, found in self._progress.over(reads.items()):
            if found != total:
                self.findings.add("wrong-total", template, index, *witnesses, found=found, total=total)
            for account, balance in _balances(history.transactions[index]).items():
                if balance < 0:
                    self._report_overdraft(index, account, balance)

    def _overlaps_transfer(self, read: Transaction) -> bool:
        return any(
            each.outcome != "failed" and each.start <= read.deadline and read.start <= each.deadline
            for each in self._progress.over(self._history)
            if each.steps and not _is_read(each)
        )

    def _report_overdraft(self, index: int, account: Atom, balance: int) -> None:
        if self._overdrafts is False:
            template = "{0} read a balance of {balance} in account {account}."
            self.findings.add("negative-balance", template, index, account=account, balance=balance)
        elif self._overdrafts is None and not self.open_question:
            self.open_question = (
                f"{label(self._history.transactions[index])} read a balance of {show(balance)} in account "
                f"{show(account)}; say with --overdrafts or --no-overdrafts whether the workload allows that"
            )

    def search(self, budget: int, *, respects_real_time: bool) -> DeadEnd | None:
        """None if a serial order explains all reads. Raises OutOfBudget or TooLarge."""
        history = self._history
        accounts = dict.fromkeys(history.initial)
        for transaction in self._progress.over(history):
            for action, key, _ in transaction.steps:
                accounts.update(dict.fromkeys((key,) if action == "r" else key))
        if len(accounts) * len(history) > _AMOUNTS_MAX:
            raise TooLarge(f"an order is searched only if accounts times transactions is at most {_AMOUNTS_MAX:,}")
        operations = [
            _to_operation(index, each, list(accounts))
            for index, each in enumerate(self._progress.over(history))
            if each.outcome == "ok" or (each.outcome == "unknown" and not _is_read(each))
        ]
        if not respects_real_time:
            if len(operations) > _UNORDERED_MAX:
                raise TooLarge(
                    f"no order that respects real time explains all reads, and other orders are searched only for up "
                    f"to {_UNORDERED_MAX} transactions"
                )
            operations = [replace(each, start=0, finish=0 if each.answered else None) for each in operations]
        balances = tuple(history.initial.get(account) or 0 for account in accounts)
        if not history.initial:
            operations += _guess_balances(operations)
        model = _Accounts(balances if history.initial else _Unknown(balances), overdrafts=self._overdrafts is not False)
        task = ModelTask(b"", model, operations, history.time_unit, False, UNSET)
        found = task.decide(budget, self._progress.report)
        if found.verdict is Verdict.UNKNOWN:
            raise OutOfBudget
        if (example := found.counterexample) is None:
            return None
        return DeadEnd.between(
            [number for number in example.order if number >= 0], [step.operation.number for step in example.blocked]
        )


def _is_read(transaction: Transaction) -> bool:
    return any(action == "r" for action, _, _ in transaction.steps)


def _shows_account(read: Transaction) -> bool:
    return any(balance is not None for _, _, balance in read.steps)


def _balances(transaction: Transaction) -> dict[Atom, int]:
    return {account: balance or 0 for _, account, balance in transaction.steps}


def _to_operation(index: int, transaction: Transaction, accounts: list[Atom]) -> ModelOperation:
    amounts = dict.fromkeys(accounts, 0)
    if _is_read(transaction):
        amounts |= _balances(transaction)
    else:
        for _, (source, target), amount in transaction.steps:
            amounts[source] -= amount
            amounts[target] += amount
    kind = "read" if _is_read(transaction) else "transfer"
    times = transaction.start, transaction.finish
    return ModelOperation(index, transaction.client, kind, *times, transaction.outcome, tuple(amounts.values()))


def _guess_balances(operations: list[ModelOperation]) -> list[ModelOperation]:
    """Optional operations that each set unknown balances to what a read shows that may be the first."""
    reads = [each for each in operations if each.kind == "read"]
    start = min(each.start for each in operations)
    deadline = min((each.finish for each in reads if each.finish is not None), default=start)
    guesses = dict.fromkeys(each.argument for each in reads if each.start <= deadline)
    return [ModelOperation(-1 - at, "", "guess", start, None, "unknown", each) for at, each in enumerate(guesses)]


@dataclass(frozen=True, slots=True)
class _Unknown:
    """Balances that no read has shown yet."""

    lowest: _Amounts
    """The least that each can be, if overdrafts are forbidden."""


_State = _Amounts | _Unknown


class _Accounts(Model[_State]):
    """The balances. A guess sets unknown ones, and not a read, so that the search need not branch on reads."""

    anonymous = True

    def __init__(self, balances: _State, *, overdrafts: bool) -> None:
        self._balances = balances
        self._overdrafts = overdrafts

    def initial(self) -> _State:
        return self._balances

    def step(self, state: _State, operation: ModelOperation) -> Iterator[_State]:
        if isinstance(state, _Unknown):
            yield from self._step_unknown(state, operation)
        elif operation.kind == "transfer":
            after = tuple(map(operator.add, state, operation.argument, strict=False))
            if self._overdrafts or min(after, default=0) >= 0:
                yield after
        elif operation.kind == "read" and state == operation.argument:
            yield state

    def _step_unknown(self, state: _Unknown, operation: ModelOperation) -> Iterator[_State]:
        if operation.kind == "transfer":
            lowest = tuple([max(0, each) for each in map(operator.add, state.lowest, operation.argument, strict=False)])
            yield state if self._overdrafts else _Unknown(lowest)
        elif operation.kind == "guess" and (
            self._overdrafts or all(map(operator.ge, operation.argument, state.lowest, strict=False))
        ):
            yield operation.argument

    def is_read_only(self, operation: ModelOperation) -> bool:
        return operation.kind == "read"
