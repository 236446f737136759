"""Recognises key-value workloads and the wrappers around their values, and refuses other workloads by name."""

from typing import Any, Final

from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen.calls import JepsenCall, Recording, is_bare_read, is_pair
from paxoskv.check.history import APPEND, CAS, DELETE, FAILED, GET, INCR, OK, PUT, SWAP
from paxoskv.check.model.tagging import is_same

DECREMENTS: Final = ("dec", "decr", "decrement")
KIND_BY_FUNCTION: Final = {
    **dict.fromkeys(("read", "r", "get"), GET),
    **dict.fromkeys(("write", "w", "put", "set"), PUT),
    **dict.fromkeys(("add", "inc", "incr", "increment", *DECREMENTS), INCR),
    **dict.fromkeys(("delete", "del"), DELETE),
    **dict.fromkeys(("swap", "get-and-set"), SWAP),
    "cas": CAS,
    "append": APPEND,
}
KINDS_BY_MODEL: Final = {
    "register": frozenset((GET, PUT, CAS, DELETE, SWAP)),
    "counter": frozenset((GET, INCR)),
    "append": frozenset((GET, APPEND)),
}

_NEED_VALUES: Final = ("cas", "swap", "get-and-set", "txn")
_BLANK: Final = "unsuccessful operations without a value"
_NO_MODEL: Final = "which no built-in model checks; define one and pass --model module:Class"
_TRANSACTIONS: Final = (
    "this is a transaction and not a key-value operation; use --model list-append, --model rw-register or "
    "--model multi-register, or read_transactions in Python"
)
_OTHER_WORKLOADS: Final = {
    **dict.fromkeys(("acquire", "release"), "a mutex workload; use --model mutex, or semaphore if it has tokens"),
    **dict.fromkeys(
        ("enqueue", "dequeue", "drain"),
        "a queue workload; use --model queue, or total-queue if it may reorder and repeat",
    ),
    "remove": "a set workload; use --model set",
    **dict.fromkeys(("send", "poll", "assign", "subscribe"), f"a Kafka workload, {_NO_MODEL}"),
    "transfer": "a bank workload; use --model bank",
    "generate": f"a unique-ID workload, {_NO_MODEL}",
    "broadcast": f"a broadcast workload, {_NO_MODEL}",
}


def unwrap_steps(recording: Recording) -> None:
    """Turn each transaction of one step into a plain call. Raises Unreadable if the workload is not key-value."""
    calls = recording.calls
    blank = [call for call in calls if call.argument is None and call.outcome == FAILED]
    recording.skip((call for call in blank if call.function in _NEED_VALUES), _BLANK)
    for call in calls:
        if call.function == "txn":
            _unwrap_transaction(recording, call)
        elif call.function == "read" and _is_transactional_read(call.argument):
            raise recording.error(call.invoked, _TRANSACTIONS)
    for call in _first_calls(calls):
        if workload := _OTHER_WORKLOADS.get(call.function):
            raise recording.error(call.invoked, f":{call.function} belongs to {workload}")


def _first_calls(calls: list[JepsenCall]) -> list[JepsenCall]:
    """The first call of each function."""
    return sorted({call.function: call for call in reversed(calls)}.values(), key=lambda call: call.invoked)


def find_kinds(recording: Recording, model: str, has_initial: bool) -> set[int]:
    """The operation kinds of an unwrapped history. Raises Unreadable unless they fit the key-value `model`."""
    calls = recording.calls
    kinds = set()
    for call in _first_calls(calls):
        kind = KIND_BY_FUNCTION.get(call.function)
        if kind is None:
            raise recording.error(
                call.invoked,
                f":f is :{call.function}, expected :read, :write, :cas, :add, :append, :delete or :swap; "
                "other workloads need --model",
            )
        if model != "auto" and kind not in KINDS_BY_MODEL[model]:
            raise recording.error(call.invoked, f"the {model} model has no :{call.function} operation")
        kinds.add(kind)
    if PUT in kinds and all(call.argument is None and call.result is None for call in calls):
        raise recording.error(calls[0].invoked, "no operation has a :value; check the spelling of the field")
    if INCR in kinds:
        for call in calls:
            if call.outcome == OK and isinstance(call.result, frozenset | tuple):
                shown = edn.show(call.result)[:60]
                raise recording.error(
                    call.completed, f":{call.function} returns {shown}, as in a set workload; use --model set"
                )
    if kinds == {GET} and model == "auto" and not has_initial:
        for call in calls:
            if call.outcome == OK and isinstance(call.result, dict):
                raise recording.error(
                    call.completed,
                    "reads return maps and nothing writes; use --model bank, "
                    "or --model register if the maps are register values",
                )
    return kinds


def _unwrap_transaction(recording: Recording, call: JepsenCall) -> None:
    if type(call.argument) is tuple and len(call.argument) == 1 and is_bare_read(call.argument[0]):
        call.argument = ((*call.argument[0], None),)
    function, key, call.argument = _only_step(recording, call.invoked, call.argument)
    call.function = function if isinstance(function, str) else edn.show(function)
    call.inner_key = key
    if call.outcome == OK:
        *completed, call.result = _only_step(recording, call.completed, call.result)
        if completed[0] != function or not is_same(completed[1], key):
            invoked = recording.lines[call.invoked]
            raise recording.error(call.completed, f"the transaction differs from its invocation on line {invoked}")


def _only_step(recording: Recording, entry: int, value: Any) -> Any:
    steps = _steps(value)
    if len(steps) == 1 and steps is value:
        return steps[0]
    if not steps:
        raise recording.error(entry, "the :value of a :txn must be a vector of [f key value]")
    raise recording.error(entry, _TRANSACTIONS)


def _is_transactional_read(value: Any) -> bool:
    if type(value) is not tuple or not value or type(value[-1]) is not tuple:
        return False
    return any(step[0] in ("r", "read") and step[2] is None for step in _steps(value))


def _steps(value: Any) -> tuple[Any, ...]:
    """The [f key value] steps of a transaction, which may be wrapped in a key. Empty if it is not a transaction."""
    if is_pair(value) and not isinstance(value[0], tuple):
        value = value[1]
    if isinstance(value, tuple) and all(isinstance(step, tuple) and len(step) == 3 for step in value):
        return value
    return ()


def _is_wrapped(function: str, value: Any) -> bool:
    return type(value) is tuple and len(value) == 2 and (function != "cas" or is_pair(value[1]))


def _is_versioned(function: str, value: Any) -> bool:
    return _is_wrapped(function, value) and (value[0] is None or (type(value[0]) is int and value[0] >= 0))


def split_versions(recording: Recording) -> None:
    """Unwrap [version value], if the history uses it as Jepsen's etcd tests do. Invocations have a nil version."""
    calls = recording.calls
    read = next((call for call in calls if call.argument == (None, None) and _is_read(call)), None)
    if read is not None:
        blank = [call for call in calls if call.argument is None and call.outcome != OK]
        recording.skip((call for call in blank if call.outcome == FAILED or _is_read(call)), _BLANK)
    for call in calls:
        if not _is_wrapped(call.function, call.argument) or call.argument[0] is not None:
            if read is not None:
                because = f"line {recording.lines[read.invoked]} invokes a read with [nil nil]"
                raise recording.error(
                    call.invoked, f"expected [nil value] for a version and a value, because {because}"
                )
            return
    completed = [call for call in calls if call.outcome == OK]
    has_version = any(_is_versioned(call.function, call.result) and call.result[0] is not None for call in completed)
    if not has_version and not any(call.argument == (None, None) for call in calls):
        return  # These are ordinary vectors that start with nil.
    for call in completed:
        if not _is_versioned(call.function, call.result):
            raise recording.error(call.completed, f"the :value is {edn.show(call.result)}, expected [version value]")
        call.version, call.result = call.result
    for call in calls:
        call.argument = call.argument[1]
        if call.outcome != OK:
            call.result = call.result[1] if is_pair(call.result) else None


def _is_read(call: JepsenCall) -> bool:
    return KIND_BY_FUNCTION.get(call.function) == GET
