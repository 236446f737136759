"""Tries every order of a queue's or a set's calls. It shares no code with the checker."""

import functools
import math


def outcomes(state, operation, progress):
    """Yield each possible next step of a call as (state, progress). A progress of None means that the call is over.

    A drain takes a step for each dequeue, and its progress is the tuple of the elements that it has taken.
    """
    kind, argument, result = operation.kind, operation.argument, operation.result
    if kind == "enqueue":
        yield (*state, argument), None
    elif kind == "dequeue":
        if not operation.answered or result == (state[0] if state else None):
            yield state[1:], None
    elif kind == "drain":
        if not operation.answered:
            yield state[1:], ()
        elif len(progress) == len(result):
            if not state:
                yield state, None
        elif state and state[0] in (result if isinstance(result, frozenset) else [result[len(progress)]]):
            yield state[1:], (*progress, state[0])
    elif kind == "read":
        if not operation.answered or sorted(result) == sorted(state):
            yield state, None
    else:
        after = state | {argument} if kind == "add" else state - {argument}
        if not isinstance(result, bool) or result == (after != state):
            yield after, None


def moves(operations, state, progresses):
    """Yield (index, state, progresses) for each step that real time and the state allow."""
    open_calls = [each for each, progress in zip(operations, progresses, strict=True) if progress is not None]
    deadline = min((each.finish for each in open_calls if each.answered), default=math.inf)
    for index, (operation, progress) in enumerate(zip(operations, progresses, strict=True)):
        if progress is not None and operation.outcome != "failed" and operation.start <= deadline:
            for after, advanced in outcomes(state, operation, progress):
                yield index, after, (*progresses[:index], advanced, *progresses[index + 1 :])


def is_complete(operations, progresses):
    return all(progress is None for each, progress in zip(operations, progresses, strict=True) if each.answered)


def has_order(operations, initial):
    @functools.cache
    def search(state, progresses):
        return is_complete(operations, progresses) or any(
            search(after, advanced)
            for _, after, advanced in moves(operations, state, progresses)
            if (after, advanced) != (state, progresses)
        )

    return search(initial, ((),) * len(operations))


def is_valid_order(operations, initial, numbers):
    state, progresses = initial, ((),) * len(operations)
    for number in numbers:
        steps = [each[1:] for each in moves(operations, state, progresses) if operations[each[0]].number == number]
        if not steps:
            return False
        [(state, progresses)] = steps
    return is_complete(operations, progresses)
