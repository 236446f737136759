"""Reads and writes history files: paxoskv's JSON Lines, and Jepsen's formats."""

from paxoskv.check.formats.edn_writer import write_edn
from paxoskv.check.formats.jsonl import line_of_fault, line_of_initial, line_of_operation, write, write_jsonl
from paxoskv.check.formats.reading import FORMATS, MODELS, read, read_for_model, read_transactions
from paxoskv.check.formats.unreadable import Unreadable

__all__ = [
    "FORMATS",
    "MODELS",
    "Unreadable",
    "line_of_fault",
    "line_of_initial",
    "line_of_operation",
    "read",
    "read_for_model",
    "read_transactions",
    "write",
    "write_edn",
    "write_jsonl",
]
