"""Builds the messages for violations found in gaps. Each function raises Violated."""

from collections.abc import Sequence
from typing import NoReturn

from paxoskv.check.history import CAS, FAILED, PUT, SWAP, UNKNOWN, Value
from paxoskv.check.key_value.chain import Chain
from paxoskv.check.key_value.gaps.configuration import UnknownClass, Unnumbered
from paxoskv.check.key_value.normal import NO_ROW, Violated
from paxoskv.check.key_value.semantics import can_produce
from paxoskv.check.verdict import WITNESS_OPERATIONS_MAX


def interrupted_state(chain: Chain, operation: Unnumbered) -> NoReturn:
    """Real time puts a delete, or a read of the absent key, between two operations of the same state."""
    starts, finishes = chain.columns.starts, chain.columns.finishes
    number = chain.numbers[operation.low]
    rows = [row for row in chain.order if chain.versions[row] == number]
    after = next(row for row in rows if starts[row] > operation.finish)
    before = next((row for row in rows if finishes[row] < operation.start), None)
    source = (
        "the key held before the history began" if before is None else f"{chain.fmt.identify(before)} left or found"
    )
    fmt = chain.fmt
    raise Violated(
        f"{fmt.describe(operation.row)}, but {fmt.describe(after)}, the same state that {source}, so the key "
        "cannot have been removed in between.",
        operation.row,
        after,
        *([] if before is None else [before]),
    )


def missing_writer(chain: Chain, classes: Sequence[UnknownClass], number: int) -> NoReturn:
    """A state was read or expected, but no operation can have written it."""
    columns, fmt = chain.columns, chain.fmt
    if number not in chain.seen:
        row = chain.mutation_expecting(number)
        if columns.outcomes[row] != UNKNOWN:
            raise Violated(f"{fmt.describe(row)}, but no operation can have created that version before it.", row)
        value = columns.arguments[row]
        assert isinstance(value, bytes)
        reader = chain.observers()[value]
        text = f"{fmt.describe(reader)}, which only {fmt.identify(row)} can have written"
        raise Violated(f"{text}, but no operation can have created the version that it required.", reader, row)
    row = chain.reader_of(number)
    value = chain.seen[number]
    witness = [row]
    producers = [each.rows[0] for each in classes if each.can_produce(value)]
    failed = [
        each
        for each, outcome in enumerate(columns.outcomes)
        if outcome == FAILED and columns.arguments[each] == value and columns.kinds[each] in (PUT, CAS, SWAP)
    ]
    answered = [
        each
        for each in chain.form.mutations
        if can_produce(columns.kinds[each], columns.arguments[each], columns.results[each], value)
    ]
    if producers:
        producer = min(producers, key=columns.starts.__getitem__)
        witness.append(producer)
        if columns.starts[producer] > columns.finishes[row]:
            text = f"which {fmt.identify(producer)} wrote, but only later."
        else:
            text = f"which only {fmt.identify(producer)} can have written, and it cannot have taken effect then."
    elif failed:
        text = f"although {fmt.identify(failed[0])} had definitely failed."
        witness.append(failed[0])
    elif answered and chain.noun == "version":
        text = f"but {fmt.describe(answered[0])}; no operation created that version."
        witness.append(answered[0])
    elif value == chain.form.initial:
        text = "but no operation created that version."
    else:
        text = "which no operation wrote."
    raise Violated(f"{fmt.describe(row)}, {text}", *witness)


def impossible_transition(chain: Chain, classes: Sequence[UnknownClass], gap: int, contents: list[Value]) -> NoReturn:
    """The next numbered mutation is impossible on every value that the key can have held."""
    fmt = chain.fmt
    following = chain.numbers[gap + 1]
    row = chain.writers.get(following, NO_ROW)
    if row < 0:
        missing_writer(chain, classes, following)
    before = chain.writer_or_reader(gap)
    held = " or ".join(fmt.value(value) for value in contents[:3]) + (" or other values" if len(contents) > 3 else "")
    source = f", left by {fmt.identify(before)}" if before is not None and len(contents) == 1 else ""
    text = fmt.describe(row)
    witness = [row]
    if following in chain.seen:
        reader = chain.reader_of(following)
        text += f" and {fmt.describe(reader)}"
        witness.append(reader)
    if before is not None:
        witness.append(before)
    raise Violated(f"{text}, but the key can only have held {held} just before{source}.", *witness)


def unplaceable(chain: Chain, members: Sequence[Unnumbered], operation: Unnumbered) -> NoReturn:
    """A delete had nothing to remove, or no delete explains a read of the absent key."""
    fmt = chain.fmt
    lower = chain.writer_or_reader(operation.low)
    upper = chain.writer_or_reader(operation.high + 1)
    if operation.is_delete:
        text = "the key was absent throughout the call"
    else:
        text = "the key existed throughout the call"
    if lower is not None:
        text += f": it was set by {fmt.identify(lower)}"
        if upper is not None and upper != lower:
            text += f", later by {fmt.identify(upper)}"
    if not operation.is_delete:
        text += ", and no delete can account for it"
    witness = [row for row in (operation.row, lower, upper) if row is not None]
    competing_deletes = [each.row for each in members if each.is_delete and each.low <= operation.high]
    witness += [row for row in competing_deletes if row not in witness][: WITNESS_OPERATIONS_MAX - len(witness)]
    raise Violated(f"{fmt.describe(operation.row)}, but {text}.", *witness)
