"""Tentative results that a coordinator keeps, by ballot, for an in-doubt operation (protocol.md section 5, B5).

This is `results` in the reference's `Proposer.write`. It adds the results of owners that an operation was forwarded to.
"""

from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.paxos import ballot as ballots
from paxoskv.paxos.propose.evaluate import UNKNOWN


def remember(operation: Operation, ballot: int, result: Result) -> None:
    """Record the operation's result at `ballot`.

    OutcomeUnknown means that it was a duplicate there, and carries the version from the deduplication table.
    """
    if result.status == UNKNOWN and ballots.ballot_of(result.version) >= ballot:
        return  # Evaluated twice at this ballot; the first result is the informative one.
    if operation.evaluations is None:
        operation.evaluations = {}
    known = operation.evaluations.get(ballot)
    if known is None or known.status == UNKNOWN:
        operation.evaluations[ballot] = result


def recall(operation: Operation, result: Result) -> Result:
    """Look up the result of a duplicate whose deduplication entry has `result.version`.

    A coordinator's operations travel together and in order, so that version's ballot evaluated this one. Its result
    there holds in every history that includes the version; results at other ballots prove nothing (B5). If it was a
    duplicate there too, the search continues at a lower ballot.
    """
    evaluations = operation.evaluations
    while evaluations and result.status == UNKNOWN and result.version:
        found = evaluations.get(ballots.ballot_of(result.version))
        if found is None:
            break
        result = found
    return result
