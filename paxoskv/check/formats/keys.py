"""Decides, once per history and for every reader, where its keys come from.

Each key is checked on its own, so a wrong decision gives a wrong verdict in either direction. The rules, in order:

1. The `keys` option, unless it is "auto".
2. A key field, if any call has one.
3. Values of the form [key value], if some call shows that they are not plain pairs, as a read invoked with [key nil]
   does. A user's model gets its values as recorded, because only it knows what a pair means.
4. If every value is a pair and no call shows what the pairs mean, the history is checked both ways, and refused unless
   the verdicts agree.
5. Otherwise the history is one object.

In a keyed history every call needs a key, unless `missing_keys` finds that it makes no difference. Calls that neither
changed nor observed anything never make a history unkeyed, and are skipped if they have no key.
"""

import itertools
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from paxoskv.check.diagnosis.observation import is_blind
from paxoskv.check.formats import edn
from paxoskv.check.formats.ambiguity import Ambiguous, convert_valid, have_same_verdict
from paxoskv.check.formats.jepsen import pairs
from paxoskv.check.formats.jepsen.calls import JepsenCall, Recording, is_pair
from paxoskv.check.formats.jepsen.workloads import KIND_BY_FUNCTION
from paxoskv.check.formats.missing_keys import MissingKey, settle_missing_keys
from paxoskv.check.formats.source import Progress
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import DELETE, FAILED, GET, OK, UNKNOWN, History
from paxoskv.check.keying import Keying
from paxoskv.check.model.model import Model, ModelError, ModelHistory, locate_error, model_errors
from paxoskv.check.model.state_guard import initial_state
from paxoskv.check.model.tagging import is_same
from paxoskv.check.models import BUILT_IN, Mutex, Queue, Set
from paxoskv.check.sentences import name, printable

SKIPPED: Final = "unsuccessful operations without a key"
_READS: Final = frozenset(function for function, kind in KIND_BY_FUNCTION.items() if kind == GET)
_DELETES: Final = frozenset(function for function, kind in KIND_BY_FUNCTION.items() if kind == DELETE)
_COLLECTIONS: Final = (tuple, frozenset, str)
_EITHER_FLAG: Final = "pass --keys pairs if values are [key value], or --keys none if the history is one object"
_BARE: Final = "leave out the key"
_ERROR_CHARACTERS_MAX: Final = 200
_DOUBTFUL_FUNCTIONS_MAX: Final = 4
"""Each function whose results fit two forms doubles the number of readings."""


def decide_by_field(option: str, keyed_line: int, keyless_line: int) -> Keying:
    """Decide from the first lines that have and that lack a key field, 0 if there is none. Raises Unreadable."""
    if option != "auto":
        return Keying(option, f"--keys {option} was given")
    if keyed_line and keyless_line:
        raise MissingKey(keyless_line, keyed_line).to_error()
    return Keying("field", f"line {keyed_line} has one") if keyed_line else Keying("none", "no operation names a key")


def convert_with_keys[Converted: History | ModelHistory](
    recording: Recording,
    option: str,
    model: Model[Any] | None,
    convert: Callable[[Recording], Converted],
    progress: Progress | None = None,
) -> Converted:
    """Give each Jepsen call its key, and `convert` the result. `model` is None for key-value operations.

    `convert` may be called for several readings of the history. Raises Unreadable.
    """
    reader = _JepsenKeys(recording, option, model, convert, progress)
    keying = reader.decide()
    return reader.compare_readings() if keying is None else reader.convert(recording, keying)


@dataclass(frozen=True, slots=True)
class _Workload:
    """What the operations of a model say about keys."""

    reads: frozenset[str] = frozenset()
    """Functions that change nothing."""
    without_argument: frozenset[str] = frozenset()
    collection_reads: frozenset[str] = frozenset()
    """Functions that return collections."""
    is_known: bool = True
    is_customised: bool = False
    """Whether the model is a subclass of a built-in one that looks at values itself."""

    @classmethod
    def of(cls, model: Model[Any] | None, calls: list[JepsenCall]) -> _Workload:
        if model is None:
            has_lists = any(call.function == "append" for call in calls)
            return cls(_READS, _READS | _DELETES, _READS if has_lists else frozenset())
        base = next((each for each in BUILT_IN.values() if isinstance(model, each)), None)
        if base is None:
            return cls(is_known=False)
        methods = ("step", "validate", "partition")
        customised = any(getattr(type(model), each) is not getattr(base, each) for each in methods)
        without_argument = frozenset(("acquire", "release") if base is Mutex else ("read", "dequeue", "drain"))
        collection_reads = frozenset(("read",) if base is Set else ("drain",) if base is Queue else ())
        return cls(frozenset(("read",)), without_argument, collection_reads, is_customised=customised)

    def matters(self, call: JepsenCall) -> bool:
        """Whether the call may have changed or observed anything."""
        return call.outcome == OK or (call.outcome == UNKNOWN and call.function not in self.reads)

    def requires_pairs(self, call: JepsenCall) -> bool:
        """Whether the call is invoked with a key alone: [key nil], or [key [nil nil]] if values have versions."""
        if call.function not in self.without_argument or not pairs.is_wrapped(call):
            return False
        return call.argument[1] in (None, (None, None))

    def suggests_pairs(self, call: JepsenCall) -> bool:
        """Whether a call makes no sense on one object that holds pairs, given that every value is a pair."""
        key, value = call.argument
        is_whole_read = call.function in self.collection_reads and type(value) in _COLLECTIONS
        if not is_pair(key) and (call.function == "cas" or is_whole_read):
            return True
        if call.outcome != OK or not is_pair(call.result) or call.result[0] != key or call.result == call.argument:
            return False
        # The completion keeps the key and replaces the rest with a response or a version.
        returns_state = call.function in self.without_argument or call.function in ("swap", "get-and-set")
        return returns_state or isinstance(call.result[1], bool) or (is_pair(value) and value[0] is None)


@dataclass(slots=True)
class _Assigned:
    """What remains to be settled or reported once calls have their keys."""

    missing: MissingKey | None = None
    doubtful: list[JepsenCall] = field(default_factory=list)
    """Calls whose result may be [key value] or a bare value."""
    notes: list[str] = field(default_factory=list)

    def note(self, functions: Iterable[str], how: str) -> None:
        if listed := ", ".join(f":{name(each)}" for each in sorted(functions)):
            self.notes.append(f"completions of {listed} {how}")


class _JepsenKeys[Converted: History | ModelHistory]:
    def __init__(
        self,
        recording: Recording,
        option: str,
        model: Model[Any] | None,
        convert: Callable[[Recording], Converted],
        progress: Progress | None,
    ) -> None:
        self._recording = recording
        self._option = option
        self._model = model
        self._convert = convert
        self._progress = progress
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

    def _doubt_single_object(self, calls: list[JepsenCall]) -> None:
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

    def _try_call(self, call: JepsenCall, source: str) -> Exception | None:
        try:
            recording = self._recording.copy([call])
            reader = _JepsenKeys(recording, source, self._model, self._convert, None)
            history = reader.convert(recording, Keying(source, ""))
            assert isinstance(history, ModelHistory)
            state = initial_state(history.model, history.initial)
            with model_errors(history.model, "step"):
                for operation in history:
                    list(history.model.step(state, operation))
        except (Unreadable, ModelError) as error:
            return error
        return None

    def compare_readings(self) -> Converted:
        """Read a history of pairs with and without keys. Raises Unreadable unless the choice makes no difference."""
        recording = self._recording
        calls = list(filter(self._workload.matters, recording.calls)) or recording.calls
        other = _first(call for call in calls if not is_same(call.argument[0], calls[0].argument[0]))
        suspect = _first(call for call in calls if call.function in self._workload.without_argument) or calls[0]
        problem = f"{name(edn.show(suspect.argument))} may be [key value] or a plain value, and the verdict may differ"
        readings = {"pairs": recording.copy(recording.calls), "none": recording}
        # A wrong key in a completion is an error in the history, and no evidence against keys.
        assigned = {
            source: self._assign(each, Keying(source, "every value is a pair")) for source, each in readings.items()
        }
        histories = convert_valid(readings, lambda source: self._convert_assigned(readings[source], assigned[source]))
        source, history = next(iter(histories.items()))
        if len(histories) == 1:
            evidence = "the operations are valid only in this reading"
        elif other is None:
            evidence = "every value is a pair with the same first element"
        elif is_blind(history) or have_same_verdict(histories.values(), self._progress):
            evidence = "every value is a pair, and the verdict is the same without keys"
        else:
            raise Ambiguous(self._line(suspect), f"{problem}; {_EITHER_FLAG}")
        history.keying = Keying(source, "; ".join((evidence, *assigned[source].notes)))
        return history

    def convert(self, recording: Recording, keying: Keying) -> Converted:
        """Convert the calls with this decision."""
        assigned = self._assign(recording, keying)
        history = self._convert_assigned(recording, assigned)
        history.keying = Keying(keying.source, "; ".join((keying.evidence, *assigned.notes)))
        return history

    def _assign(self, recording: Recording, keying: Keying) -> _Assigned:
        """Set the final `key` of every call."""
        assigned = _Assigned()
        if keying.source == "none":
            # The register of a transaction's step is part of the operation, and stays.
            for call in recording.calls:
                call.key = None
        elif keying.source == "pairs":
            self._unwrap_pairs(recording, keying, assigned)
        if self._option != "field":
            assigned.missing = self._find_missing_key(recording)
        for call in recording.calls:
            if call.inner_key is not None:
                call.key = call.inner_key if call.key is None else (call.key, call.inner_key)
        return assigned

    def _unwrap_pairs(self, recording: Recording, keying: Keying, assigned: _Assigned) -> None:
        workload, forced = self._workload, self._option == "pairs"
        calls = [call for call in recording.calls if call.inner_key is None and (forced or call.key is None)]
        wrapped = list(filter(pairs.is_wrapped, calls))
        if len(wrapped) < len(calls):
            plain = [call for call in calls if not pairs.is_wrapped(call)]
            if call := _first(filter(workload.matters, plain)):
                raise recording.error(
                    call.invoked,
                    f"the :value is {name(edn.show(call.argument))}, expected [key value] because {keying.evidence}; "
                    "add the key, or pass --keys none if the history is one object",
                )
            recording.skip(plain, SKIPPED)
        forms = pairs.unwrap(recording, wrapped, workload.collection_reads)
        assigned.note([function for function, form in forms.items() if form == "bare"], _BARE)
        if "either" in forms.values():
            doubtful = [call for call in wrapped if forms.get(call.function) == "either"]
            if forced:
                pairs.unwrap_results(recording, doubtful)
                assigned.note({call.function for call in doubtful}, "are taken to repeat the key")
            else:
                assigned.doubtful = [call for call in doubtful if call.outcome == OK and is_pair(call.result)]

    def _find_missing_key(self, recording: Recording) -> MissingKey | None:
        """A call can have a key field and a key inside its value. Raises Unreadable if only some have the latter."""
        calls, matters = recording.calls, self._workload.matters
        depths = [(call.key is not None) + (call.inner_key is not None) for call in calls]
        if len(set(depths)) <= 1:
            return None
        deepest, keyed = max(zip(depths, calls, strict=True), key=lambda each: (matters(each[1]), each[0]))
        keyless = [call for depth, call in zip(depths, calls, strict=True) if depth < deepest]
        recording.skip((call for call in keyless if not matters(call)), SKIPPED)
        call = _first(filter(matters, keyless))
        if call is None:
            return None
        missing = MissingKey(self._line(call), self._line(keyed))
        if keyed.key is None:
            raise Unreadable(missing.line, f"{missing}; add it, or pass --keys field to read it as the empty key")
        if any(each.inner_key is not None for each in calls):
            raise missing.to_error()
        return missing

    def _convert_assigned(self, recording: Recording, assigned: _Assigned) -> Converted:
        history = self._compare_results(recording, assigned) if assigned.doubtful else self._convert(recording)
        if assigned.missing is not None:
            settle_missing_keys(history, assigned.missing, self._progress)
        return history

    def _compare_results(self, recording: Recording, assigned: _Assigned) -> Converted:
        """Read the doubtful results of each function with and without a key. Raises Unreadable if that matters."""
        doubtful, first = assigned.doubtful, assigned.doubtful[0]
        functions = list(dict.fromkeys(call.function for call in doubtful))
        refusal = Ambiguous(
            recording.lines[first.completed],
            f"the result {name(edn.show(first.result))} may be [key value] or a value without its key, and the verdict "
            f"may differ; pass --keys pairs if completions of :{name(first.function)} repeat the key, or else add it",
        )
        if len(functions) > _DOUBTFUL_FUNCTIONS_MAX:
            raise refusal

        def convert(bare: tuple[str, ...]) -> Converted:
            reading = recording.copy(recording.calls)
            wrapped = {call.invoked for call in doubtful if call.function not in bare}
            pairs.unwrap_results(reading, (call for call in reading.calls if call.invoked in wrapped))
            return self._convert(reading)

        subsets = (each for size in range(len(functions) + 1) for each in itertools.combinations(functions, size))
        histories = convert_valid(subsets, convert)
        bare, history = next(iter(histories.items()))
        if len(histories) == 1:
            assigned.note(bare, _BARE)
        elif have_same_verdict(histories.values(), self._progress):
            assigned.note(functions, "give the same verdict with and without a key")
        else:
            raise refusal
        return history

    def _line(self, call: JepsenCall) -> int:
        return self._recording.lines[call.invoked]

    def _describe(self, call: JepsenCall) -> str:
        return f"line {self._line(call)} invokes :{name(call.function)} with {name(edn.show(call.argument))}"


def _origin(error: Exception) -> tuple[type, str]:
    cause = error.__cause__ or error
    return type(cause), locate_error(cause)


def _first(calls: Iterable[JepsenCall]) -> JepsenCall | None:
    return next(iter(calls), None)
