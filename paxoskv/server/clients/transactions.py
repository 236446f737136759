"""Checks a native client's transaction before the layer takes its first lock."""

from msgspec.structs import replace

from paxoskv.core import errors, transaction
from paxoskv.core.context import TIME_UNKNOWN
from paxoskv.core.operations import DELETE, EXPIRE, GET, KINDS, PUT, Operation
from paxoskv.core.results import Result
from paxoskv.core.retry import is_well_formed
from paxoskv.core.transaction import ACTIONS_MAX, CHECK, KEYS_MAX, Action, Request
from paxoskv.frontends.access import Session
from paxoskv.frontends.refusals import refusal
from paxoskv.server.clients.calls import Access
from paxoskv.server.clients.request_policy import RequestPolicy
from paxoskv.server.context import NodeContext
from paxoskv.transactions import program
from paxoskv.transactions.transaction import Transaction
from paxoskv.wire import framing


def admit_transaction(
    context: NodeContext, policy: RequestPolicy, operation: Operation, session: Session, *, shows_value: bool = True
) -> Transaction | Result:
    """Return the transaction in a TRANSACTION operation, or the error that refuses it. See `program.build`."""
    value_bytes_max = context.config.limits.value_bytes_max
    if (error := policy.check_session(session, Access.USER) or policy.check_transactions()) is not None:
        return error
    assert type(operation.argument) is bytes
    if len(operation.argument) > (limit := transaction.bytes_max(value_bytes_max)):
        return refusal(errors.BadRequest, f"a transaction has at most {limit} bytes; split it into smaller ones")
    try:
        request = transaction.decode_request(operation.argument)
    except framing.MALFORMED as malformed:
        return refusal(errors.BadRequest, f"malformed transaction: {malformed}")
    if reason := _check_request(operation, request):
        return refusal(errors.BadRequest, reason)
    if request.needs_checked_reads and (error := policy.check_checked_reads()) is not None:
        return error
    if request.checks and (
        refused := policy.check_operations([Operation(GET, key) for key in request.checks], session)
    ):
        return refused[0][1]
    equivalents = [_equivalent(action, session) for action in request.actions]
    if refused := policy.check_operations(equivalents, session):
        first, error = refused[0]
        assert type(error.value) is bytes
        return Result(error.status, b"action %d: %b" % (equivalents.index(first), error.value), 0)
    if any([action.lifetime_ms is not None for action in request.actions]) and not context.clocks.knows_time():
        return refusal(errors.Unavailable, TIME_UNKNOWN)
    if request.expects_checks and not all([session.may_write(action.key) for action in request.actions]):
        request = replace(request, expects_checks=False)  # A reader must not be able to stall other readers (X29).
    built = program.build(operation, request, context.wall_ms(), value_bytes_max, shows_value)
    if len(request.actions) == 2 and len(built.keys) == 1:
        built.ends_lock = request.actions[0].kind == CHECK and request.actions[1].kind in (EXPIRE, DELETE)
    return built


def _check_request(operation: Operation, request: Request) -> str:
    """Return why a request is invalid, or nothing."""
    actions, keys = request.actions, request.keys()
    if not 0 < len(actions) <= ACTIONS_MAX or (request.count_keys() if request.checks else len(keys)) > KEYS_MAX:
        return f"a transaction has 1 to {KEYS_MAX} keys and at most {ACTIONS_MAX} actions; split it into smaller ones"
    if operation.key != keys[0] or not is_well_formed(operation.retry):
        return "a transaction needs its smallest key as the request's key, and a valid operation id or none"
    if request.begins_hold and not request.hold:
        return "a transaction that begins a hold needs a number for it"
    if request.checks if request.begins_hold else request.expects_checks:
        return "a transaction that begins a hold has no checks, and no other can announce any"
    if request.checks and not {key for key, seen in request.checks.items() if seen == 0}.issubset(keys):
        return "the check of an absent key needs its stamp, or an action on that key"
    for position, action in enumerate(actions):
        if not action.is_well_formed() or (request.begins_hold and action.writes):
            return f"action {position} of the transaction has a wrong kind, argument, condition or expiry"
        if request.is_brief and action.kind != CHECK and bytes in KINDS[action.kind].results:
            return f"action {position} of the transaction returns a value, so the answer cannot be brief"
    return ""


def _equivalent(action: Action, session: Session) -> Operation:
    """Return a single-key operation with the action's sizes that needs the same rights."""
    if action.kind != CHECK:
        return Operation(action.kind, action.key, action.argument, action.condition)
    # A check without a condition reveals and changes nothing, so either right allows it.
    is_read = action.condition is not None or session.may_read(action.key)
    return Operation(GET if is_read else PUT, action.key, None, action.condition)
