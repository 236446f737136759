"""What a group of transactions does with the result tables of its members' anchors (X24, X25).

A lone transaction is deduplicated by its Commit, which carries its operation id. A group has one Commit but many ids,
on many keys. So the Acquire of a member's anchor checks its id, and the Release stores its outcome. In between, the
lock keeps every other copy from committing. Such a copy may still store ABORTED, and go on with the next id (X11). An
id and its successors are a *chain*.

Neither step affects the key's value or guard. A Release stores its receipts whatever that guard is, and reads only the
table's ids and watermarks, not its results. Raft's replay can therefore repeat the table's changes for an operation
that the record already reflects (L11).
"""

from typing import Final

import msgspec

from paxoskv.core.guard_operations import Acquire, GuardOperation, Release
from paxoskv.core.operations import ABORTED, COMMITTED, ID_USED, OK, UNCHANGED
from paxoskv.core.result_table import ResultTable
from paxoskv.core.results import Result
from paxoskv.core.retry import ID_BYTES, TIMESTAMP_BYTES, next_id, refusal, timestamp_of

UsedIds = dict[bytes, Result]
"""For each of `Acquire.ids` that must not commit: its stored result, or a refusal that lacks the node's time."""

_REPORTS: Final = msgspec.msgpack.Decoder(tuple[bytes, UsedIds])


def uses_table(request: GuardOperation) -> bool:
    """Whether the operation has ids to check or receipts to store."""
    return bool(request.ids) if type(request) is Acquire else type(request) is Release and bool(request.receipts)


def check_ids(table: ResultTable, request: GuardOperation, result: Result) -> Result:
    """Return an operation's result, marked as ID_USED if it has granted a lock and an id may be used (X24)."""
    if type(request) is not Acquire or result.status != OK:
        return result
    if request.reports_used_ids:
        if used := {each: found for each in request.ids if (found := _find_result(table, each)) is not None}:
            return Result(ID_USED, msgspec.msgpack.encode((result.value, used)), result.version, result.expires_at)
    elif not all([table.is_new(each) for each in request.ids]):
        return Result(ID_USED, result.value, result.version, result.expires_at)
    return result


def _find_result(table: ResultTable, retry: bytes) -> Result | None:
    """Return what the table would answer to this copy's Commits (R3, R4), or None if the last would execute."""
    while (stored := table.lookup(retry)) is not None and stored.status == ABORTED:
        retry = next_id(retry)
    if stored is None and retry[:TIMESTAMP_BYTES] <= (table.evicted if retry[ID_BYTES] else table.evicted_resent):
        return refusal(0, timestamp_of(table.evicted))
    return stored


def split_report(result: Result) -> tuple[Result, UsedIds]:
    """Return the grant and the used ids in the ID_USED result of an Acquire with `reports_used_ids`."""
    assert type(result.value) is bytes
    granted, used = _REPORTS.decode(result.value)
    return Result(OK, granted, result.version, result.expires_at), used


def store(table: ResultTable, request: GuardOperation) -> None:
    """Store the receipts of a Release (X25). The caller must then enforce the table's limits."""
    if type(request) is not Release:
        return
    for receipt in request.receipts:
        retry = receipt.retry
        is_resend, timestamp = retry[ID_BYTES], retry[:TIMESTAMP_BYTES]
        table.acknowledge(retry)
        # Skip the ids under which another copy may have stored ABORTED. For a resend that is every id in the table, so
        # a repeated Release stores its receipt a second time.
        while retry[:ID_BYTES] in (table.results if is_resend else table.resent):
            retry = next_id(retry)
        if is_resend and timestamp <= table.evicted:
            # The first copy's ABORTED may have been evicted. That copy is then past this receipt, and must be refused.
            table.evicted_resent = max(table.evicted_resent, timestamp)
        # Any entry here is a first copy's own receipt, from an earlier Release.
        if table.lookup(retry) is None:
            table.record(retry, Result(COMMITTED if receipt.has_written else UNCHANGED, receipt.outcome, 0))
