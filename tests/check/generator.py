"""Random histories of correct and defective stores, with corrupted responses and unknown outcomes."""

import random
from dataclasses import dataclass, replace

from check.oracle import number
from paxoskv.check.history import History, Operation, Value


@dataclass(frozen=True)
class Shape:
    """The parameters of a random history."""

    operations: int
    clients: int
    kinds: tuple[str, ...]
    values: int
    """The number of distinct values written, or 0 if every write has a unique value."""
    versions: float
    """The probability that a response reports the version."""
    deletes_report_version: bool
    results: float
    """The probability that incr, append and delete report their result."""
    unknown: float
    failed: float
    corruptions: int
    """The number of responses or timestamps that are corrupted afterwards."""
    amounts: tuple[int, ...] = (1,)
    initial: bool = False
    defect: str = ""
    """One of DEFECTS: the bug that the store occasionally exhibits."""
    empty: bool = False
    """Whether empty values are written and appended."""
    bytes_max: int = 100
    """The maximum value size. An append that exceeds it is refused."""


KEY = b"k"

DEFECTS = ("stale", "lost", "twice", "ghost", "split")

KIND_SETS = (
    ("get", "put"),
    ("get", "put", "cas"),
    ("get", "put", "swap", "cas"),
    ("get", "put", "delete"),
    ("get", "put", "delete", "cas", "swap"),
    ("get", "incr"),
    ("get", "incr", "incr"),
    ("get", "append"),
    ("get", "append", "append"),
    ("get", "append", "delete"),
    ("get", "append", "append", "put", "cas", "swap"),
    ("get", "put", "delete", "cas", "append", "swap"),
    ("get", "incr", "delete", "put"),
    ("get", "put", "delete", "cas", "incr", "append", "swap"),
)


def random_shape(rng: random.Random, operations_max: int = 9) -> Shape:
    """A shape that is small enough for exhaustive search."""
    return Shape(
        operations=rng.randint(1, operations_max),
        clients=rng.randint(1, 5),
        kinds=rng.choice(KIND_SETS),
        values=rng.choice((0, 0, 1, 2, 3)),
        versions=rng.choice((0.0, 0.0, 1.0, 1.0, 1.0, 0.7)),
        deletes_report_version=rng.random() < 0.25,
        results=rng.choice((1.0, 1.0, 0.0, 0.6)),
        unknown=rng.choice((0.0, 0.1, 0.3, 0.6)),
        failed=rng.choice((0.0, 0.0, 0.2)),
        corruptions=rng.choice((0, 0, 1, 1, 2)),
        amounts=rng.choice(((1,), (1,), (1, 2), (1, -1), (0, 3), (1, 2**63 - 1), (-1, -(2**63)))),
        initial=rng.random() < 0.15,
        defect=rng.choice(("", "", *DEFECTS)),
        empty=rng.random() < 0.1,
        bytes_max=rng.choice((100, 100, 5)),
    )


def random_history(rng: random.Random, shape: Shape) -> History:
    """A history on one key."""
    return _Store(rng, shape).run()


class _Store:
    def __init__(self, rng: random.Random, shape: Shape) -> None:
        self.rng = rng
        self.shape = shape
        self.value: Value = None
        self.version = 0
        self.last = 0
        self.written = 0
        self.reported_versions = [0]
        self.past_values: list[Value] = [None]
        self.executed: list[Operation] = []
        """Calls that the "twice" defect may execute again."""
        if shape.initial:
            # The key may also have been deleted before the history.
            self.value = self._new_value() if rng.random() < 0.8 else None
            self.last = self.version = rng.randint(1, 3)
        self.past_states = [(self.value, self.version)]
        self.diverged = self.value, self.version
        """With the "split" defect, the state on the other side of the partition."""

    def run(self) -> History:
        rng, shape = self.rng, self.shape
        initial = (self.value, self.version if rng.random() < shape.versions else None)
        # Each operation takes effect at a distinct time between its start and finish. Those are rounded, so that equal
        # times are common.
        moments = sorted(rng.uniform(0, shape.operations * 2) for _ in range(shape.operations))
        busy = [0.0] * shape.clients
        operations = []
        for index, moment in enumerate(moments):
            client = rng.randrange(shape.clients)
            start = max(float(int(moment - rng.expovariate(1 / shape.clients))), busy[client])
            start = min(start, moment)
            finish = float(int(moment + 1 + rng.expovariate(1 / shape.clients)))
            busy[client] = finish
            operations.append(self._call(index + 1, client, start, finish))
        for _ in range(shape.corruptions):
            at = rng.randrange(len(operations))
            operations[at] = self._corrupt(operations[at])
        rng.shuffle(operations)
        history = History(replace(each, number=at + 1) for at, each in enumerate(operations))
        if shape.initial:
            history.initial[KEY] = initial
        return history

    def _new_value(self) -> bytes:
        if self.shape.empty and self.rng.random() < 0.3:
            return b""
        if self.shape.values:
            return b"%d" % self.rng.randrange(self.shape.values)
        self.written += 1
        return b"%d" % self.written if "incr" in self.shape.kinds and self.rng.random() < 0.5 else b"v%d" % self.written

    def _call(self, call_number: int, client: int, start: float, finish: float) -> Operation:
        rng, shape = self.rng, self.shape
        kind = rng.choice(shape.kinds)
        argument: bytes | int | None = None
        condition: bytes | int | None = None
        if kind in ("put", "cas", "swap", "append"):
            argument = self._new_value()
        if kind == "incr":
            argument = rng.choice(shape.amounts)
        if kind == "cas":
            condition = self.value if rng.random() < 0.7 else rng.choice(self.past_values)
        if kind in ("put", "delete") and shape.versions and rng.random() < 0.3:
            condition = self.version if rng.random() < 0.6 else rng.choice(self.reported_versions)
        call = Operation(call_number, client, kind, KEY, start, finish, "ok", argument, condition)
        if rng.random() < shape.failed:
            if shape.defect == "ghost":
                self._execute(call)
            return replace(call, outcome="failed")
        unknown = rng.random() < shape.unknown
        if unknown and rng.random() < 0.5:
            return replace(call, outcome="unknown", finish=None)
        answered = self._serve(call)
        if unknown:
            return replace(call, outcome="unknown", finish=None)
        version = answered.version
        if rng.random() >= shape.versions:
            version = None
        elif kind == "delete" and answered.outcome == "ok" and not shape.deletes_report_version:
            version = rng.choice((0, None))
        elif version is not None:
            self.reported_versions.append(version)
        result = answered.result
        if answered.outcome == "ok" and kind in ("incr", "append", "delete") and rng.random() >= shape.results:
            result = None
        return replace(answered, result=result, version=version)

    def _serve(self, call: Operation) -> Operation:
        """Execute a call, occasionally with the store's defect."""
        rng, defect = self.rng, self.shape.defect
        faulty = bool(defect) and rng.random() < 0.3
        if defect == "twice" and self.executed and faulty:
            self._execute(self.executed.pop())
        now = self.value, self.version
        if defect == "stale" and faulty and call.kind == "get":
            self.value, self.version = rng.choice(self.past_states)
        elif defect == "split" and faulty:
            self.value, self.version = self.diverged
        answered = self._execute(call)
        if defect == "split" and faulty:
            self.diverged = self.value, self.version
        if faulty and (defect in ("split", "lost") or (defect == "stale" and call.kind == "get")):
            self.value, self.version = now
        elif defect == "split" and rng.random() < 0.3:
            self.diverged = self.value, self.version
        self.executed.append(call)
        self.past_states.append((self.value, self.version))
        return answered

    def _execute(self, call: Operation) -> Operation:
        kind, argument, condition = call.kind, call.argument, call.condition
        before = self.value
        result: bytes | int | bool | None = None
        outcome = "ok"
        effect = False
        after: Value = None
        refused = condition is not None and (
            before != condition if kind == "cas" else condition != (0 if before is None else self.version)
        )
        if kind == "cas" and condition is None:
            refused = before is not None
        if refused:
            outcome, result = "condition-failed", before
        elif kind == "get":
            result = before
        elif kind == "delete":
            result = effect = before is not None
        elif kind == "incr":
            found = number(before)
            assert isinstance(argument, int)
            if found is None:
                outcome, result = "not-an-integer", before
            elif not -(2**63) <= found + argument < 2**63:
                outcome, result = "integer-overflow", before
            else:
                result, effect, after = found + argument, True, b"%d" % (found + argument)
        else:
            assert isinstance(argument, bytes)
            effect, after = True, argument
            if kind == "swap":
                result = before
            if kind == "append":
                after = (before or b"") + argument
                result = len(after)
                if len(after) > self.shape.bytes_max:
                    outcome, result, effect = "value-too-large", before, False
        if effect:
            self.value = after
            self.last += self.rng.randint(1, 3)
            self.version = self.last if after is not None or self.shape.deletes_report_version else 0
        self.past_values.append(self.value)
        return replace(call, outcome=outcome, result=result, version=self.version)

    def _corrupt(self, call: Operation) -> Operation:
        rng = self.rng
        what = rng.randrange(6)
        if what == 0:
            shift = rng.choice((-4.0, -2.0, 2.0, 4.0))
            finish = None if call.finish is None else call.finish + shift
            return replace(call, start=call.start + shift, finish=finish)
        if what == 1 and call.finish is not None:
            return replace(call, finish=max(call.start, call.finish - 3))
        if what == 2 and call.version:
            return replace(call, version=max(1, call.version + rng.choice((-2, -1, 1, 2))))
        if what == 3 and isinstance(call.result, int) and call.kind in ("incr", "append"):
            return replace(call, result=call.result + rng.choice((-1, 1)))
        if what == 3 and call.kind == "delete" and isinstance(call.result, bool):
            return replace(call, result=not call.result)
        if call.kind in ("get", "swap") or call.outcome not in ("ok", "failed", "unknown"):
            return replace(call, result=rng.choice(self.past_values))
        if isinstance(call.argument, bytes):
            return replace(call, argument=rng.choice([each for each in self.past_values if each] or [b"zz"]))
        return call


def arbitrary_history(rng: random.Random) -> History:
    """A history on one key whose responses are drawn independently, without simulating a store."""
    kinds = rng.choice(KIND_SETS)
    values = (b"1", b"2", b"3", b"a", b"b")[: rng.randint(1, 5)]
    version_max = rng.choice((2, 4, 9))
    conditional, unknown, versioned = (
        rng.choice((0.0, 0.3, 0.7)),
        rng.choice((0.0, 0.3, 0.6)),
        rng.choice((0.0, 0.7, 1.0, 1.0)),
    )
    history = History()
    for call_number in range(1, rng.randint(2, 8)):
        kind = rng.choice(kinds)
        start = float(rng.randint(0, 9))
        call = Operation(call_number, call_number, kind, KEY, start, start + rng.randint(0, 5), "ok")
        if kind == "incr":
            call = replace(call, argument=rng.choice((1, 1, 2, -1)))
        elif kind not in ("get", "delete"):
            call = replace(call, argument=rng.choice(values))
        if kind == "cas":
            call = replace(call, condition=rng.choice((None, *values)))
        elif kind in ("put", "delete") and rng.random() < conditional:
            call = replace(call, condition=rng.randint(0, version_max))
        if rng.random() < unknown:
            history.add(replace(call, outcome="unknown", finish=None))
            continue
        seen = rng.choice((None, *values))
        if rng.random() < 0.2 and (kind == "cas" or call.condition is not None):
            call = replace(call, outcome="condition-failed", result=seen)
        elif kind in ("get", "swap"):
            call = replace(call, result=seen)
        elif kind == "delete":
            call = replace(call, result=rng.choice((None, True, False)))
        elif kind in ("incr", "append"):
            call = replace(call, result=rng.choice((None, 1, 2, 3)))
        history.add(replace(call, version=rng.randint(0, version_max) if rng.random() < versioned else None))
    if rng.random() < 0.2:
        history.initial[KEY] = rng.choice(values), rng.choice((None, 1, 2, 3))
    return history
