"""Reads and checks one file, and writes the reports that were asked for."""

import contextlib
import errno
import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol

from paxoskv.check import History, KeyVerdict, Result, TransactionHistory, check, check_transactions, write_html
from paxoskv.check.diagnosis.initial_registers import suggest_registers
from paxoskv.check.diagnosis.initial_transactions import suggest_for_transactions
from paxoskv.check.diagnosis.initial_value import suggest_initial
from paxoskv.check.diagnosis.nil_reads import fails_only_on_nil_reads
from paxoskv.check.formats import MODELS, Unreadable, read, read_for_model, read_transactions
from paxoskv.check.formats.options import ReadOptions
from paxoskv.check.formats.reading import read_detected
from paxoskv.check.linearization import write_order
from paxoskv.check.model.model import ModelError, ModelHistory, describe_error
from paxoskv.check.models import load_model
from paxoskv.check.running.schedule import TIMED_OUT, describe_timeout
from paxoskv.check.running.stopping import Stopped, interruptible, interrupts_after
from paxoskv.check.transactions.history import BANK, TRANSACTION_MODELS
from paxoskv.check.transactions.levels import BANK_LEVELS, STRICT_SERIALIZABLE, Ordering, find_level
from paxoskv.check.transactions.validation import InvalidTransaction
from paxoskv.cli import make_console
from paxoskv.cli.check.outcome import ERROR, Outcome
from paxoskv.cli.check.transactions import to_outcome
from paxoskv.cli.streams import IO_ERROR

_SUGGESTION_S: Final = 5.0
"""How much longer than the check itself the verification of a suggested flag may take."""
_REPORT_S: Final = 0.5
"""The time that a model's report gets even after the time limit."""

_AnyHistory = History | ModelHistory | TransactionHistory


class _ShowProgress(Protocol):
    def __call__(self, text: str, completed: int, total: int | None) -> None: ...


@contextlib.contextmanager
def _progress_bar(enabled: bool) -> Iterator[_ShowProgress]:
    """Show a transient bar on standard error, if that is a terminal."""
    if not enabled or not sys.stderr.isatty():
        yield lambda text, completed, total: None
        return
    from rich.progress import BarColumn, Progress, TimeElapsedColumn

    columns = ("{task.description}", BarColumn(), TimeElapsedColumn())
    with Progress(*columns, console=make_console(stderr=True), transient=True) as bar:
        task = bar.add_task("reading", total=None)

        def show(text: str, completed: int, total: int | None) -> None:
            # One step is held back, because rich stops the clock of a task that has once been complete.
            bar.update(task, description=text, completed=completed, total=None if total is None else total + 1)

        yield show


@dataclass(frozen=True, slots=True)
class Options:
    """The command's options."""

    format: str
    model: str
    consistency: str
    require_confirmed: bool
    overdrafts: bool | None
    initial: str | None
    budget: int
    timeout: float | None
    jobs: int
    exhaustive: bool
    html: Path | None
    linearization: Path | None
    reading: ReadOptions
    progress: bool = True


def check_file(file: str, options: Options) -> Outcome:
    """Check one file. Bad input and exhausted resources are outcomes, not exceptions."""
    try:
        with (
            contextlib.redirect_stdout(sys.stderr),  # A model may print.
            _progress_bar(options.progress) as show,
            interrupts_after(options.timeout or math.inf),
        ):
            return _FileCheck(file, options, show).run()
    except (Unreadable, InvalidTransaction) as error:
        return Outcome.error(file, "unreadable", str(error))
    except ModelError as error:
        return Outcome.error(file, "model-error", str(error))
    except SystemExit as error:  # From a method of a state, such as __eq__.
        return Outcome.error(file, "model-error", f"the model failed: {describe_error(error)}")
    except Stopped:
        return Outcome.undecided(file, "timed out while reading; raise --timeout", timed_out=True)
    except MemoryError:
        pass  # The traceback keeps the history alive until this handler ends.
    return Outcome.undecided(file, "out of memory; split the history by key or allow more memory")


class _FileCheck:
    def __init__(self, file: str, options: Options, show: _ShowProgress) -> None:
        self._file = file
        self._options = options
        self._show = show
        self._began = time.perf_counter()
        self._orders_error: str | None = None

    def run(self) -> Outcome:
        try:
            history = interruptible(self._read)
        except OSError as error:
            return replace(Outcome.error(self._file, "io", error.strerror or str(error)), exit_code=IO_ERROR)
        read_s = time.perf_counter() - self._began
        if isinstance(history, TransactionHistory):
            return self._run_transactions(history, read_s)
        return self._run_linearizability(history, read_s)

    def _run_linearizability(self, history: History | ModelHistory, read_s: float) -> Outcome:
        options = self._options
        result = self._check(history)
        outcome = Outcome.from_result(self._file, history, result, read_s)
        if self._orders_error is not None:
            outcome.diagnostics.append(f"the orders in {options.linearization} are incomplete: {self._orders_error}")
            outcome.exit_code = outcome.exit_code or ERROR
        if isinstance(history, History) and options.initial is None:
            timeout = min(self._remaining_s(), result.seconds + _SUGGESTION_S)
            with contextlib.suppress(MemoryError):  # The verdict is still reported without a suggestion.
                if (value := suggest_initial(history, result, budget=options.budget, timeout=timeout)) is not None:
                    outcome.add_suggestion(value)
        if isinstance(history, ModelHistory) and (
            found := suggest_registers(
                history,
                result,
                budget=options.budget,
                timeout=self._remaining_s(),
                tick=lambda _: self._show("checking with the initial values that reads suggest", 0, None),
            )
        ):
            if found.refusal is not None:
                outcome = Outcome.error(self._file, "unreadable", found.refusal)
                outcome.fields["suggested_initial"] = found.initial
                return outcome
            outcome.add_suggestion(found.initial)
        if options.reading.nil_reads == "absent":
            timeout = min(self._remaining_s(), result.seconds + _SUGGESTION_S)
            with contextlib.suppress(MemoryError):
                if timeout and fails_only_on_nil_reads(history, result, budget=options.budget, timeout=timeout):
                    outcome.suggest_nil_reads()
        self._write_report(outcome, history, lambda path, source: write_html(path, history, result, source=source))
        return outcome

    def _run_transactions(self, history: TransactionHistory, read_s: float) -> Outcome:
        options, steps = self._options, 0
        if options.linearization is not None:
            return Outcome.error(
                self._file, "unreadable", "it holds transactions, for which --linearization is not available"
            )
        if history.model == BANK and not find_level(options.consistency).applies_to_bank:
            return Outcome.error(self._file, "unreadable", BANK_LEVELS)

        def on_steps(count: int) -> None:
            nonlocal steps
            steps += count
            self._show(f"checking {len(history):,} transactions: {steps:,} steps", 0, None)

        decide = partial(
            check_transactions,
            consistency=options.consistency,
            overdrafts=options.overdrafts,
            budget=options.budget,
            tick=on_steps,
        )
        result = decide(history, timeout=None if options.timeout is None else self._remaining_s())
        outcome = to_outcome(self._file, history, result, read_s, options.require_confirmed)
        if options.initial is None:
            recheck = partial(decide, timeout=min(self._remaining_s(), result.seconds + _SUGGESTION_S))
            with contextlib.suppress(MemoryError):
                if (value := suggest_for_transactions(history, result, recheck)) is not None:
                    outcome.add_suggestion(value)
        self._write_report(outcome, history, lambda path, source: write_html(path, history, result, source=source))
        return outcome

    def _write_report(self, outcome: Outcome, history: _AnyHistory, write: Callable[[Path, str], None]) -> None:
        path = self._options.html
        if path is None:
            return
        try:
            with interrupts_after(max(self._remaining_s(), _REPORT_S)):
                _write_in_time(history, partial(write, path, "" if self._file == "-" else self._file))
            outcome.fields["report"] = str(path)
        except (OSError, MemoryError) as error:
            reason = error.strerror if isinstance(error, OSError) else "out of memory"
            outcome.diagnostics.append(f"the report cannot be written to {path}: {reason}")
            outcome.exit_code = outcome.exit_code or ERROR

    def _remaining_s(self) -> float:
        return max(0.0, self._began + (self._options.timeout or math.inf) - time.perf_counter())

    def _read(self) -> _AnyHistory:
        options = self._options
        size = None if self._file == "-" else os.path.getsize(self._file) or None
        done = 0

        def on_bytes(count: int) -> None:
            nonlocal done
            if not self._remaining_s():
                raise Stopped
            done += count
            self._show("reading", done, size)

        common: dict[str, Any] = asdict(options.reading) | {"format": options.format, "progress": on_bytes}
        with contextlib.nullcontext(sys.stdin.buffer) if self._file == "-" else open(self._file, "rb") as source:
            initial = None if options.initial is None else os.fsencode(options.initial)
            if options.model in TRANSACTION_MODELS or options.consistency != STRICT_SERIALIZABLE:
                del common["nil_reads"]
                real_time = find_level(options.consistency).ordering is Ordering.REAL_TIME
                return read_transactions(source, model=options.model, initial=initial, real_time=real_time, **common)
            if options.model == "auto":
                return read_detected(source, options.format, initial, options.reading, on_bytes)
            if options.model not in MODELS:
                return read_for_model(source, load_model(options.model), initial=options.initial, **common)
            return read(source, model=options.model, initial=initial, **common)

    def _check(self, history: History | ModelHistory) -> Result:
        options = self._options
        total = len(history.keys)
        keys = states = 0

        def on_states(count: int) -> None:
            nonlocal states
            states += count
            self._show(f"checking: {keys:,} of {total:,} keys, {states:,} states", keys, total)

        def on_key(verdict: KeyVerdict) -> None:
            nonlocal keys
            keys += 1
            if verdict.why == TIMED_OUT and options.timeout is not None:
                verdict.sentence = describe_timeout(options.timeout)  # `check` knows only what reading left over.
            on_states(0)
            if orders is not None and self._orders_error is None:
                try:
                    _write_in_time(history, partial(write_order, orders, history, verdict))
                except TimeoutError as error:
                    self._orders_error = error.strerror
            verdict.order = None

        on_states(0)
        path = options.linearization
        with contextlib.nullcontext() if path is None else path.open("w", encoding="utf-8") as orders:
            return check(
                history,
                budget=options.budget,
                orders=orders is not None,
                on_key=on_key,
                tick=on_states,
                timeout=None if options.timeout is None else self._remaining_s(),
                jobs=options.jobs,
                exhaustive=options.exhaustive,
            )


def _write_in_time(history: _AnyHistory, write: Callable[[], None]) -> None:
    """Write a report or an order. Raises TimeoutError if the history has a model and the time limit interrupts it."""
    if not isinstance(history, ModelHistory):
        write()
        return
    try:
        interruptible(write)
    except Stopped:
        raise TimeoutError(errno.ETIMEDOUT, "timed out; raise --timeout") from None
