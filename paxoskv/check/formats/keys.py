"""Decides, once per history and for every reader, where its keys come from.

Each key is checked on its own, so a wrong decision gives a wrong verdict in either direction. The rules, in order:

1. The `keys` option, unless it is "auto".
2. A key field, if any call has one.
3. Values of the form [key value], if some call shows that they are not plain pairs, as a read invoked with [key nil]
   does. A user's model gets its values as recorded, because only it knows what a pair means.
4. If every value is a pair and no call shows what the pairs mean, the history is checked both ways, and refused unless
   the verdicts agree.
5. Otherwise the history is one object.

In a keyed history every call needs a key. Calls that neither changed nor observed anything are the exception: they
never make a history unkeyed, and are skipped if they have no key.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from paxoskv.check.checker import check
from paxoskv.check.formats import edn
from paxoskv.check.formats.jepsen import pairs
from paxoskv.check.formats.jepsen.calls import Call, Recording, is_pair
from paxoskv.check.formats.jepsen.workloads import KIND_BY_FUNCTION
from paxoskv.check.formats.source import Progress
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import DELETE, FAILED, GET, OK, UNKNOWN, History
from paxoskv.check.keying import Keying
from paxoskv.check.model import Model, ModelError, ModelHistory, locate_error, model_errors
from paxoskv.check.model_states import initial_state
from paxoskv.check.models import BUILT_IN, Mutex, Set
from paxoskv.check.observation import is_blind
from paxoskv.check.sentences import name, printable
from paxoskv.check.tagging import is_same
from paxoskv.check.verdict import Verdict

Converted = TypeVar("Converted", bound=History | ModelHistory)

SKIPPED: Final = "unsuccessful operations without a key"
_READS: Final = frozenset(function for function, kind in KIND_BY_FUNCTION.items() if kind == GET)
_DELETES: Final = frozenset(function for function, kind in KIND_BY_FUNCTION.items() if kind == DELETE)
_COLLECTIONS: Final = (tuple, frozenset, str)
_EITHER_FLAG: Final = "pass --keys pairs if values are [key value], or --keys none if the history is one object"
_ERROR_CHARACTERS_MAX: Final = 200
_SPARE_STATES: Final = 50_000
"""Search states for comparing two readings, in addition to a few per operation."""


def decide_by_field(option: str, keyed_line: int, keyless_line: int) -> Keying:
    """Decide from the first lines that have and that lack a key field, 0 if there is none. Raises Unreadable."""
    if option != "auto":
        return Keying(option, f"--keys {option} was given")
    if keyed_line and keyless_line:
        raise Unreadable(
            keyless_line,
            f"the entry has no key, but line {keyed_line} has one; add the key, or pass --keys none to ignore all keys "
            "or --keys field to read a missing key as the empty key",
        )
    return Keying("field", f"line {keyed_line} has one") if keyed_line else Keying("none", "no operation names a key")


def convert_with_keys(
    recording: Recording,
    option: str,
    model: Model[Any] | None,
    convert: Callable[[Recording], Converted],
    progress: Progress | None = None,
) -> Converted:
    """Give each Jepsen call its key, and `convert` the result. `model` is None for key-value operations.

    `convert` may be called for several readings of the history. Raises Unreadable.
    """
    reader = _JepsenKeys(recording, option, model, convert)
    keying = reader.decide()
    return reader.compare_readings(progress) if keying is None else reader.convert(recording, keying)


@dataclass(frozen=True, slots=True)
class _Workload:
    """What the operations of a model say about keys."""

    reads: frozenset[str] = frozenset()
    """Functions that change nothing."""
    without_argument: frozenset[str] = frozenset()
    reads_collections: bool = False
    is_known: bool = True
    is_customised: bool = False
    """Whether the model is a subclass of a built-in one that looks at values itself."""

    @classmethod
    def of(cls, model: Model[Any] | None, calls: list[Call]) -> "_Workload":
        if model is None:
            return cls(_READS, _READS | _DELETES, any(call.function == "append" for call in calls))
        base = next((each for each in BUILT_IN.values() if isinstance(model, each)), None)
        if base is None:
            return cls(is_known=False)
        methods = ("step", "validate", "partition")
        customised = any(getattr(type(model), each) is not getattr(base, each) for each in methods)
        without_argument = frozenset(("acquire", "release") if base is Mutex else ("read", "dequeue"))
        return cls(frozenset(("read",)), without_argument, base is Set, is_customised=customised)

    def matters(self, call: Call) -> bool:
        """Whether the call may have changed or observed anything."""
        return call.outcome == OK or (call.outcome == UNKNOWN and call.function not in self.reads)

    def requires_pairs(self, call: Call) -> bool:
        """Whether the call is invoked with a key alone: [key nil], or [key [nil nil]] if values have versions."""
        if call.function not in self.without_argument or not pairs.is_wrapped(call):
            return False
        return call.argument[1] in (None, (None, None))

    def suggests_pairs(self, call: Call) -> bool:
        """Whether a call makes no sense on one object that holds pairs, given that every value is a pair."""
        key, value = call.argument
        is_whole_read = self.reads_collections and call.function in self.reads and type(value) in _COLLECTIONS
        if not is_pair(key) and (call.function == "cas" or is_whole_read):
            return True
        if call.outcome != OK or not is_pair(call.result) or call.result[0] != key or call.result == call.argument:
            return False
        # The completion keeps the key and replaces the rest with a response or a version.
        returns_state = call.function in self.without_argument or call.function in ("swap", "get-and-set")
        return returns_state or isinstance(call.result[1], bool) or (is_pair(value) and value[0] is None)


class _JepsenKeys(Generic[Converted]):
    def __init__(
        self, recording: Recording, option: str, model: Model[Any] | None, convert: Callable[[Recording], Converted]
    ) -> None:
        self._recording = recording
        self._option = option
        self._model = model
        self._convert = convert
        self._workload = _Workload.of(model, recording.calls)

    def decide(self) -> Keying | None:
        """None if only checking both readings can decide."""
        if self._option != "auto":
            return decide_by_field(self._option, 0, 0)
        recording, workload = self._recording, self._workload
        calls = list(filter(workload.matters, recording.calls)) or recording.calls
        named = _first(call for call in calls if call.key is not None and call.key != "")
        by_field = decide_by_field("auto", self._line(named) if named else 0, 0)
        keyless = [call for call in calls if call.key is None and call.inner_key is None]
        if not keyless and named:
            return by_field
        if step := _first(call for call in calls if call.inner_key is not None):
            return Keying("pairs", f"line {self._line(step)} is a transaction on one key")
        if not any(map(pairs.is_wrapped, calls if named else recording.calls)):
            return by_field
        if not workload.is_known:
            return by_field if named else Keying("none", "your model gets pairs as they are, unless --keys pairs")
        plain = _first(call for call in keyless if not pairs.is_wrapped(call))
        proof = _first(call for call in recording.calls if call.key is None and workload.requires_pairs(call))
        if plain is None and not named:
            proof = proof or _first(filter(workload.suggests_pairs, keyless))
        if workload.is_customised and not named and (proof or not plain) and (error := self._try_unwrapped_values()):
            return Keying("none", f"the model needs pairs as they are: {error}")
        if proof:
            return Keying("pairs", self._describe(proof))
        if named or not keyless:
            return by_field
        if plain:
            self._doubt_single_object(keyless)
            return Keying("none", f"not every value is [key value]: {self._describe(plain)}")
        if self._model is not None and any(type(call.argument[0]) is tuple for call in keyless):
            return Keying("none", "values are vectors of vectors")
        if workload.is_customised and isinstance(self._model, Mutex):
            # Unlike the built-in mutex, a subclass may give the pair a meaning, such as the holder's name.
            recording.warnings.append(f"every value is a pair, which the model gets as it is; {_EITHER_FLAG}")
            return Keying("none", "no call is invoked with [key nil]")
        return None

    def _doubt_single_object(self, calls: list[Call]) -> None:
        """Object if only some calls that need no argument are invoked with a pair: the others may have lost a key."""
        queries = [call for call in calls if call.function in self._workload.without_argument]
        wrapped = list(filter(pairs.is_wrapped, queries))
        plain = _first(call for call in queries if not pairs.is_wrapped(call))
        if plain is None or not wrapped:
            return
        message = f"the :value is not a pair, but {self._describe(wrapped[0])}"
        # A lock holds no value, so its pairs have no other likely meaning.
        if isinstance(self._model, Mutex) and not self._workload.is_customised and 2 * len(wrapped) > len(queries):
            raise self._recording.error(plain.invoked, f"{message}; add the key, or pass --keys none for a single lock")
        if not all(is_pair(call.argument) for call in calls if call.function not in self._workload.without_argument):
            return
        self._recording.warnings.append(f"line {self._line(plain)}: {message}; if that is a key, this call lacks one")

    def _try_unwrapped_values(self) -> str:
        """Run one call of each kind through the model. Return the error if it fails only because it was unwrapped."""
        wrapped = filter(pairs.is_wrapped, self._recording.calls)
        for call in {(call.function, call.outcome): call for call in wrapped if call.outcome != FAILED}.values():
            if (error := self._try_call(call, "pairs")) is None:
                continue
            # A call may also fail because it cannot come first. It then fails in the same way as it was recorded.
            other = self._try_call(call, "none")
            if other is None or (isinstance(other, ModelError) and _origin(other) != _origin(error)):
                return printable(str(error))[:_ERROR_CHARACTERS_MAX]
        return ""

    def _try_call(self, call: Call, source: str) -> Exception | None:
        try:
            history = self.convert(self._recording.copy([call]), Keying(source, ""))
            assert isinstance(history, ModelHistory)
            state = initial_state(history.model, history.initial)
            with model_errors(history.model, "step"):
                for operation in history:
                    list(history.model.step(state, operation))
        except (Unreadable, ModelError) as error:
            return error
        return None

    def compare_readings(self, progress: Progress | None) -> Converted:
        """Read a history of pairs with and without keys. Raises Unreadable unless the choice makes no difference."""
        recording = self._recording
        calls = list(filter(self._workload.matters, recording.calls)) or recording.calls
        other = _first(call for call in calls if not is_same(call.argument[0], calls[0].argument[0]))
        suspect = _first(call for call in calls if call.function in self._workload.without_argument) or calls[0]
        problem = f"{name(edn.show(suspect.argument))} may be [key value] or a plain value, and the verdict may differ"
        readings = {"pairs": recording.copy(recording.calls), "none": recording}
        histories: dict[str, Converted] = {}
        errors: list[Unreadable] = []
        for source, reading in readings.items():
            self._assign(reading, Keying(source, "every value is a pair"))
            try:
                histories[source] = self._convert(reading)
            except Unreadable as error:
                errors.append(error)
        if not histories:
            raise errors[0]
        source, history = next(iter(histories.items()))
        if errors:
            evidence = "the operations are valid only in this reading"
        elif other is None:
            evidence = "every value is a pair with the same first element"
        elif is_blind(history) or _have_same_verdict(histories.values(), progress):
            evidence = "every value is a pair, and the verdict is the same without keys"
        else:
            raise recording.error(suspect.invoked, f"{problem}; {_EITHER_FLAG}")
        history.keying = Keying(source, evidence)
        return history

    def convert(self, recording: Recording, keying: Keying) -> Converted:
        """Convert the calls with this decision."""
        self._assign(recording, keying)
        history = self._convert(recording)
        history.keying = keying
        return history

    def _assign(self, recording: Recording, keying: Keying) -> None:
        """Set the final `key` of every call."""
        if keying.source == "none":
            for call in recording.calls:
                call.key = None
            return
        if keying.source == "pairs":
            self._unwrap_pairs(recording, keying)
        if self._option != "field":
            self._require_keys(recording)
        for call in recording.calls:
            if call.inner_key is not None:
                call.key = call.inner_key if call.key is None else (call.key, call.inner_key)

    def _unwrap_pairs(self, recording: Recording, keying: Keying) -> None:
        forced = self._option == "pairs"
        calls = [call for call in recording.calls if call.inner_key is None and (forced or call.key is None)]
        wrapped = list(filter(pairs.is_wrapped, calls))
        if len(wrapped) < len(calls):
            plain = [call for call in calls if not pairs.is_wrapped(call)]
            if call := _first(filter(self._workload.matters, plain)):
                raise recording.error(
                    call.invoked,
                    f"the :value is {name(edn.show(call.argument))}, expected [key value] because {keying.evidence}; "
                    "add the key, or pass --keys none if the history is one object",
                )
            recording.skip(plain, SKIPPED)
        pairs.unwrap(recording, wrapped, reads_collections=self._workload.reads_collections)

    def _require_keys(self, recording: Recording) -> None:
        """A call can have a key field and a key inside its value. All calls must have equally many."""
        calls, matters = recording.calls, self._workload.matters
        depths = [(call.key is not None) + (call.inner_key is not None) for call in calls]
        if len(set(depths)) <= 1:
            return
        deepest, keyed = max(zip(depths, calls, strict=True), key=lambda each: (matters(each[1]), each[0]))
        keyless = [call for depth, call in zip(depths, calls, strict=True) if depth < deepest]
        if call := _first(filter(matters, keyless)):
            decide_by_field("auto", self._line(keyed), self._line(call))
        recording.skip(keyless, SKIPPED)

    def _line(self, call: Call) -> int:
        return self._recording.lines[call.invoked]

    def _describe(self, call: Call) -> str:
        return f"line {self._line(call)} invokes :{name(call.function)} with {name(edn.show(call.argument))}"


def _origin(error: Exception) -> tuple[type, str]:
    cause = error.__cause__ or error
    return type(cause), locate_error(cause)


def _first(calls: Iterable[Call]) -> Call | None:
    return next(iter(calls), None)


def _have_same_verdict(histories: Iterable[History | ModelHistory], progress: Progress | None) -> bool:
    def tick(states: int) -> None:
        if progress is not None:
            progress(0)  # The caller may enforce a time limit by raising an exception.

    verdicts = {check(each, budget=_SPARE_STATES + 4 * len(each), tick=tick).verdict for each in histories}
    return verdicts in ({Verdict.OK}, {Verdict.ILLEGAL})
