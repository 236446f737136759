"""What a group of transactions does with the result tables of its members' anchors (X24, X25).

A lone transaction is deduplicated by its Commit, which carries its operation id. A group has one Commit but many ids,
on many keys. So the Acquire of a member's anchor checks its id, and the Release stores its outcome. In between, the
lock keeps every other copy from committing.

Neither step affects the key's value or guard, and a Release stores its receipts whatever that guard is. Raft's replay
can therefore repeat the table's changes for an operation that the record already reflects (L11).
"""

from paxoskv.core.guard_operations import Acquire, GuardOperation, Release
from paxoskv.core.operations import COMMITTED, ID_USED, OK, UNCHANGED
from paxoskv.core.result_table import ResultTable
from paxoskv.core.results import Result
from paxoskv.core.retry import ID_BYTES, next_id


def uses_table(request: GuardOperation) -> bool:
    """Whether the operation has ids to check or receipts to store."""
    return bool(request.ids) if type(request) is Acquire else type(request) is Release and bool(request.receipts)


def check_ids(table: ResultTable, request: GuardOperation, result: Result) -> Result:
    """Return an operation's result, marked as ID_USED if it has granted a lock and an id is not new (X24)."""
    if type(request) is Acquire and result.status == OK and not all([table.is_new(each) for each in request.ids]):
        return Result(ID_USED, result.value, result.version, result.expires_at)
    return result


def store(table: ResultTable, request: GuardOperation) -> None:
    """Store the receipts of a Release (X25). The caller must then enforce the table's limits."""
    if type(request) is not Release:
        return
    for receipt in request.receipts:
        retry = receipt.retry
        table.acknowledge(retry)
        # A resend whose lock was gone has stored ABORTED under the id, and continues with the next one (X11).
        while retry[:ID_BYTES] in table.resent:
            retry = next_id(retry)
        # The first copy is in the group, so any other entry is this receipt, from an earlier Release.
        if table.lookup(retry) is None:
            table.record(retry, Result(COMMITTED if receipt.has_written else UNCHANGED, receipt.outcome, 0))
