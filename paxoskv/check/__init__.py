"""Checks recorded histories: for linearizability, against a user's `Model`, or for isolation anomalies.

    with open("history.jsonl", "rb") as file:
        result = check(read(file))
    print(result.verdict, [key.sentence for key in result.violations])

This package imports nothing else from paxoskv, so that it cannot share a bug with the store.
"""

import importlib
import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from paxoskv.check import formats as formats
    from paxoskv.check import models as models
    from paxoskv.check.checker import BUDGET, check
    from paxoskv.check.formats import Unreadable, read, read_transactions, write, write_edn, write_jsonl
    from paxoskv.check.history import Fault, History, Operation
    from paxoskv.check.keying import Keying
    from paxoskv.check.model.counterexample import Counterexample, ElementAnomaly
    from paxoskv.check.model.model import Model, ModelError, ModelHistory, ModelOperation
    from paxoskv.check.model.values import FrozenMap
    from paxoskv.check.recording.assertion import HistoryWarning, NotLinearizable, assert_linearizable
    from paxoskv.check.recording.model_recorder import ModelCall, ModelRecorder
    from paxoskv.check.recording.recorder import Call, Recorder
    from paxoskv.check.report import write_html
    from paxoskv.check.transactions.assertion import NotConsistent, assert_consistent
    from paxoskv.check.transactions.checker import check_transactions
    from paxoskv.check.transactions.history import Transaction, TransactionHistory
    from paxoskv.check.transactions.recorder import TransactionCall, TransactionRecorder
    from paxoskv.check.transactions.result import Anomaly, Edge, TransactionResult
    from paxoskv.check.verdict import ElementCounts, KeyVerdict, Result, Verdict, Way

__all__ = [
    "BUDGET",
    "Anomaly",
    "Call",
    "Counterexample",
    "Edge",
    "ElementAnomaly",
    "ElementCounts",
    "Fault",
    "FrozenMap",
    "History",
    "HistoryWarning",
    "KeyVerdict",
    "Keying",
    "Model",
    "ModelCall",
    "ModelError",
    "ModelHistory",
    "ModelOperation",
    "ModelRecorder",
    "NotConsistent",
    "NotLinearizable",
    "Operation",
    "Recorder",
    "Result",
    "Transaction",
    "TransactionCall",
    "TransactionHistory",
    "TransactionRecorder",
    "TransactionResult",
    "Unreadable",
    "Verdict",
    "Way",
    "assert_consistent",
    "assert_linearizable",
    "check",
    "check_transactions",
    "read",
    "read_transactions",
    "write",
    "write_edn",
    "write_html",
    "write_jsonl",
]

# The checker is imported on first use, because every pytest run imports this package to load `pytest_plugin`.
# `lazy import` would not do: a child that is forked while another thread resolves such an import hangs.
_EXPORTS = {
    "paxoskv.check.checker": ("BUDGET", "check"),
    "paxoskv.check.formats": ("Unreadable", "read", "read_transactions", "write", "write_edn", "write_jsonl"),
    "paxoskv.check.history": ("Fault", "History", "Operation"),
    "paxoskv.check.keying": ("Keying",),
    "paxoskv.check.model.counterexample": ("Counterexample", "ElementAnomaly"),
    "paxoskv.check.model.model": ("Model", "ModelError", "ModelHistory", "ModelOperation"),
    "paxoskv.check.model.values": ("FrozenMap",),
    "paxoskv.check.recording.assertion": ("HistoryWarning", "NotLinearizable", "assert_linearizable"),
    "paxoskv.check.recording.model_recorder": ("ModelCall", "ModelRecorder"),
    "paxoskv.check.recording.recorder": ("Call", "Recorder"),
    "paxoskv.check.report": ("write_html",),
    "paxoskv.check.transactions.assertion": ("NotConsistent", "assert_consistent"),
    "paxoskv.check.transactions.checker": ("check_transactions",),
    "paxoskv.check.transactions.history": ("Transaction", "TransactionHistory"),
    "paxoskv.check.transactions.recorder": ("TransactionCall", "TransactionRecorder"),
    "paxoskv.check.transactions.result": ("Anomaly", "Edge", "TransactionResult"),
    "paxoskv.check.verdict": ("ElementCounts", "KeyVerdict", "Result", "Verdict", "Way"),
}
_SUBMODULES = ("formats", "models")


def _import_exports() -> None:
    """Bind all public names. The order is fixed, so that two threads cannot deadlock on the modules' locks."""
    for path, names in _EXPORTS.items():
        module = importlib.import_module(path)
        for name in names:
            globals().setdefault(name, getattr(module, name))
    for name in _SUBMODULES:
        globals().setdefault(name, importlib.import_module(f"{__name__}.{name}"))


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, *_SUBMODULES})


# A type checker that saw this function would accept any misspelled name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in __all__ and name not in _SUBMODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        # A fork in another thread must wait for the imports, or the child would inherit their locks and hang.
        os.register_at_fork(before=_import_exports)
        _import_exports()
        return globals()[name]
