"""Builds the messages for violations found in gaps. Each function raises Violated."""

from collections.abc import Sequence
from typing import NoReturn

from paxoskv.check.chain import Chain
from paxoskv.check.gaps.configuration import Loose, UnknownClass
from paxoskv.check.history import CAS, FAILED, PUT, SWAP, UNKNOWN, Value
from paxoskv.check.normal import NOBODY, Violated
from paxoskv.check.semantics import can_make
from paxoskv.check.sentences import quote
from paxoskv.check.verdict import WITNESS_OPERATIONS_MAX


def between(chain: Chain, loose: Loose) -> NoReturn:
    """Two sightings of one state with a delete or an absent key in between."""
    starts, finishes = chain.columns.starts, chain.columns.finishes
    number = chain.numbers[loose.low]
    rows = [row for row in chain.order if chain.versions[row] == number]
    after = next(row for row in rows if starts[row] > loose.finish)
    before = next((row for row in rows if finishes[row] < loose.start), None)
    source = (
        "the key held before the history began" if before is None else f"{chain.fmt.identify(before)} left or found"
    )
    fmt = chain.fmt
    raise Violated(
        f"{fmt.describe(loose.row)}, but {fmt.describe(after)}, the same state that {source}: in between the key "
        "cannot have been removed.",
        loose.row,
        after,
        *([] if before is None else [before]),
    )


def orphan(chain: Chain, classes: Sequence[UnknownClass], number: int) -> NoReturn:
    """A state was read or expected, but no operation can have written it."""
    columns, fmt = chain.columns, chain.fmt
    if number not in chain.seen:
        row = chain.demander_of(number)
        if columns.outcomes[row] != UNKNOWN:
            raise Violated(f"{fmt.describe(row)}, but no operation can have created that version before it.", row)
        value = columns.arguments[row]
        assert isinstance(value, bytes)
        sighting = chain.finders()[value]
        text = f"{fmt.describe(sighting)}, which only {fmt.identify(row)} can have written"
        raise Violated(f"{text}, but no operation can have created the version that it required.", sighting, row)
    row = chain.sighting_of(number)
    value = chain.seen[number]
    witness = [row]
    makers = [each.rows[0] for each in classes if each.can_make(value)]
    failed = [
        each
        for each, outcome in enumerate(columns.outcomes)
        if outcome == FAILED and columns.arguments[each] == value and columns.kinds[each] in (PUT, CAS, SWAP)
    ]
    answered = [
        each
        for each in chain.form.mutations
        if can_make(columns.kinds[each], columns.arguments[each], columns.results[each], value)
    ]
    if makers:
        maker = min(makers, key=columns.starts.__getitem__)
        witness.append(maker)
        if columns.starts[maker] > columns.finishes[row]:
            text = f"which {fmt.identify(maker)} wrote, but only later."
        else:
            text = f"which only {fmt.identify(maker)} can have created, and that cannot have happened then."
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


def link(chain: Chain, classes: Sequence[UnknownClass], gap: int, contents: list[Value]) -> NoReturn:
    """The next mutation does not fit what the key can have held."""
    fmt = chain.fmt
    following = chain.numbers[gap + 1]
    row = chain.writers.get(following, NOBODY)
    if row < 0:
        orphan(chain, classes, following)
    before = chain.maker(gap)
    held = " or ".join(quote(value) for value in contents[:3]) + (" or other values" if len(contents) > 3 else "")
    source = f", left by {fmt.identify(before)}" if before is not None and len(contents) == 1 else ""
    text = fmt.describe(row)
    witness = [row]
    if following in chain.seen:
        sighting = chain.sighting_of(following)
        text += f" and {fmt.describe(sighting)}"
        witness.append(sighting)
    if before is not None:
        witness.append(before)
    raise Violated(f"{text}, but the key can only have held {held} just before{source}.", *witness)


def stuck(chain: Chain, members: Sequence[Loose], loose: Loose) -> NoReturn:
    """A delete had nothing to remove, or no delete explains a read of the absent key."""
    fmt = chain.fmt
    lower = chain.maker(loose.low)
    upper = chain.maker(loose.high + 1)
    if loose.is_delete:
        text = "the key was absent throughout the call"
    else:
        text = "the key existed throughout the call"
    if lower is not None:
        text += f": it was set by {fmt.identify(lower)}"
        if upper is not None and upper != lower:
            text += f", later by {fmt.identify(upper)}"
    if not loose.is_delete:
        text += ", and no delete can account for it"
    witness = [row for row in (loose.row, lower, upper) if row is not None]
    rivals = [each.row for each in members if each.is_delete and each.low <= loose.high]
    witness += [row for row in rivals if row not in witness][: WITNESS_OPERATIONS_MAX - len(witness)]
    raise Violated(f"{fmt.describe(loose.row)}, but {text}.", *witness)
