"""The smallest example of each anomaly, with the weakest level that forbids it."""

from check.transactions.oracle import (
    COMMITTED,
    REAL_TIME,
    SERIALIZABLE,
    SESSION,
    SNAPSHOT,
    STRICT,
    STRONG_SNAPSHOT,
    UNCOMMITTED,
)
from paxoskv.check import Transaction, TransactionHistory


def parse(model, text, initial=None):
    """One transaction per `|`, in which `x+1` appends, `x=1` writes and `x?1,2` reads.

    `@3` is its time, `#1` its client, and `!failed` its outcome.
    """
    transactions = []
    for number, words in enumerate(text.split("|"), 1):
        steps, start, finish, outcome, client = [], 0, 100, "ok", number
        for word in words.split():
            key, operator, operand = word[0], word[1:2], word[2:]
            if key == "@":
                start = finish = int(word[1:])
            elif key == "#":
                client = word
            elif key == "!":
                outcome = word[1:]
            elif operator == "?":
                values = tuple(map(int, filter(None, operand.split(","))))
                steps.append(("r", key, values if model == "list-append" else next(iter(values), None)))
            elif operator == ">":
                steps.append(("transfer", (key, operand[0]), int(operand[1:])))
            else:
                steps.append(("append" if operator == "+" else "w", key, int(operand)))
        transactions.append(Transaction(number, client, start, finish, outcome, tuple(steps)))
    return TransactionHistory(model, transactions, initial=initial)


LISTS = [
    ("G0", UNCOMMITTED, "x+1 y+1 | x+2 y+2 | x?1,2 y?2,1"),
    ("G1a", COMMITTED, "x+1 !failed | x?1"),
    ("G1b", COMMITTED, "x+1 x+2 | x?1"),
    ("G1c", COMMITTED, "x+1 y?1 | y+1 x?1"),
    ("internal", COMMITTED, "x+1 x?"),
    ("future-read", COMMITTED, "x?1 x+1"),
    ("garbage-read", UNCOMMITTED, "x?9"),
    ("duplicate-elements", UNCOMMITTED, "x+1 | x?1,1"),
    ("incompatible-order", UNCOMMITTED, "x+1 | x+2 | x?1,2 | x?2,1"),
    ("incompatible-order", UNCOMMITTED, "x+1 x+2 | x?2"),
    ("duplicate-elements", UNCOMMITTED, "x+1 !unknown | x?1,1"),
    ("incompatible-order", UNCOMMITTED, "x+1 !unknown | x+2 | x?1,2 | x?2,1"),
    ("incompatible-order", UNCOMMITTED, "x+1 x+2 !unknown | x?2,1"),
    ("internal", SNAPSHOT, "x+1 | x? x?1"),
    ("G-single", SNAPSHOT, "x+1 y+1 | x?1 y?"),
    ("G-single", SNAPSHOT, "x+1 y+1 !unknown | x?1 y?"),
    ("lost-update", SNAPSHOT, "x? x+1 | x? x+2"),
    ("G-nonadjacent", SNAPSHOT, "x+1 | y+1 | x?1 y? | x? y?1"),
    ("G2-item", SERIALIZABLE, "x? y+1 | y? x+1"),
    ("G0-process", SESSION + UNCOMMITTED, "#1 @1 x+1 | #1 @2 x+2 | x?2,1"),
    ("G1c-process", SESSION + COMMITTED, "#1 @1 x?1 | #1 @2 x+1"),
    ("G-single-process", SESSION + SNAPSHOT, "#1 @1 x+1 | #1 @2 y+1 | #1 @3 x?"),
    ("G-nonadjacent-process", SESSION + SNAPSHOT, "#1 @1 x+1 | #1 @2 y? | #2 @1 y+1 | #2 @2 x?"),
    ("G2-item-process", SESSION + SERIALIZABLE, "#1 @1 y+1 | #1 @2 x? | x+1 y?"),
    ("no-valid-order", SNAPSHOT, "x+1 y+1 z? | x+2 z+1 y?"),
    ("G0-realtime", STRONG_SNAPSHOT, "@1 x+1 | @2 x+2 | x?2,1"),
    ("G1c-realtime", STRONG_SNAPSHOT, "@1 x?1 | @2 x+1"),
    ("G-single-realtime", STRONG_SNAPSHOT, "@1 x+1 | @2 x?"),
    ("G-nonadjacent-realtime", STRONG_SNAPSHOT, "@1 y+1 | @2 x? | x+1 | x?1 y?"),
    ("G2-item-realtime", STRICT, "@1 y+1 | @2 x? | x+1 y?"),
]
REGISTERS = [
    ("G1a", COMMITTED, "x=1 !failed | x?1"),
    ("G1b", COMMITTED, "x=1 x=2 | x?1"),
    ("G1c", COMMITTED, "x=1 y?1 | y=1 x?1"),
    ("internal", COMMITTED, "x=1 | x=2 x?1"),
    ("future-read", COMMITTED, "x?1 x=1"),
    ("garbage-read", UNCOMMITTED, "x?9"),
    ("internal", SNAPSHOT, "x=1 | x? x?1"),
    ("G-single", SNAPSHOT, "x=1 | x?1 x=2 y=2 | x?1 y?2"),
    ("lost-update", SNAPSHOT, "x=1 | x?1 x=2 | x?1 x=3"),
    ("no-valid-order", SNAPSHOT, "x=1 y=1 | x=2 y=2 | x?1 y?2"),
    ("no-valid-order", SNAPSHOT, "x=1 y=1 | x?1 y=2 z=1 | z?1 y?1"),
    ("no-valid-order", SNAPSHOT, "x=1 y=1 z=1 | z?1 x=2 | z?1 y=2 | x?2 y?1 | x?1 y?2"),
    ("no-valid-order", SERIALIZABLE, "x=1 z=1 | y=1 w=1 | x?1 w?1 y=2 | y?1 z?1 x=2"),
    ("G1c-process", SESSION + COMMITTED, "#1 @1 x?1 | #1 @2 x=1"),
    ("no-valid-order", SESSION + SNAPSHOT, "#1 @1 x=1 | #1 @2 x=2 | #1 @3 x?1"),
    ("G2-item", SERIALIZABLE, "x? y=1 | y? x=1"),
    ("G-single-realtime", STRONG_SNAPSHOT, "@1 x=1 | @2 x=2 | @3 x?1"),
    ("G-single-realtime", STRONG_SNAPSHOT, "x=1 | x=2 | @1 x?1 | @2 x?2 | @3 x?1"),
]
EXAMPLES = [*(("list-append", *case) for case in LISTS), *(("rw-register", *case) for case in REGISTERS)]
NEEDS_SEARCH = "x=1 a=1 | x=2 b=1 | y=1 c=1 | y=2 d=1 | x?1 c?1 d?1 | x?2 c?1 d?1 | y?1 a?1 b?1 | y?2 a?1 b?1"
"""Both orders of x and of y are possible alone, so that nothing is forced, but each combination closes a cycle."""
EXAMPLES.append(("rw-register", "no-valid-order", SNAPSHOT, NEEDS_SEARCH))


def forbids(level, weakest):
    """Whether `level` is at least as strong as `weakest`."""

    def ranks(name):
        isolation = {STRICT: SERIALIZABLE, STRONG_SNAPSHOT: SNAPSHOT}.get(name, name.removeprefix(SESSION))
        return (UNCOMMITTED, COMMITTED, SNAPSHOT, SERIALIZABLE).index(
            isolation
        ), 2 if name in REAL_TIME else name != isolation

    return all(one >= other for one, other in zip(ranks(level), ranks(weakest), strict=True))
