"""Checks recorded histories: for linearizability, against a user's `Model`, or for isolation anomalies.

    with open("history.jsonl", "rb") as file:
        result = check(read(file))
    print(result.verdict, [key.sentence for key in result.violations])

This package imports nothing else from paxoskv, so that it cannot share a bug with the store.
"""

from paxoskv.check.checker import BUDGET, check
from paxoskv.check.formats import Unreadable, read, read_transactions, write, write_jsonl
from paxoskv.check.history import Fault, History, Operation
from paxoskv.check.keying import Keying
from paxoskv.check.model.counterexample import Counterexample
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
from paxoskv.check.verdict import KeyVerdict, Result, Verdict, Way

__all__ = [
    "BUDGET",
    "Anomaly",
    "Call",
    "Counterexample",
    "Edge",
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
    "write_html",
    "write_jsonl",
]
