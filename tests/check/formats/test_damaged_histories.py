"""Removing or altering one field of a bad history never gives a pass without a warning, unless brute force agrees.

The oracle knows how the history was generated: where its keys are, and which key a call had before it lost it.
"""

import copy
import io
import json
import random
from dataclasses import dataclass

import pytest
from harness.mutants import Mutant, planted

from paxoskv.check import Unreadable, Verdict, check, read
from paxoskv.check.formats import read_for_model
from paxoskv.check.models import load_model

FUNCTIONS = {
    "register": ("read", "read", "write", "write", "cas"),
    "set": ("read", "add"),
    "queue": ("enqueue", "dequeue"),
    "mutex": ("acquire", "release"),
}
QUERIES = ("read", "dequeue")
KINDS = {"read": "get", "write": "put", "cas": "cas"}
OUTCOMES = {"ok": "ok", "fail": "failed", "info": "unknown"}
SYNONYMS = {"outcome": "status", "finish": "end", "value": "val", "time": "timestamp", "key": "k"}
IMPOSSIBLE = object()


class Meaningless(Exception):
    """The damaged history has no reading, so it must not pass silently."""


@dataclass
class Call:
    process: int
    function: str
    key: object
    argument: object
    result: object
    type: str
    start: object
    finish: object


def step(state, call):
    function, answered = call.function, call.type == "ok"
    if function == "read":
        seen = frozenset(call.result or ()) if isinstance(state, frozenset) else call.result
        return state if not answered or seen == state else IMPOSSIBLE
    if function == "write":
        return call.argument
    if function == "cas":
        return call.argument[1] if state == call.argument[0] else IMPOSSIBLE
    if function == "add":
        return state | {call.argument}
    if function == "enqueue":
        return (*state, call.argument)
    if function == "dequeue":
        return state[1:] if not answered or call.result == (state[0] if state else None) else IMPOSSIBLE
    return not state if state == (function == "release") else IMPOSSIBLE


def has_order(calls, state):
    if all(call.type == "info" for call in calls):
        return True
    for call in calls:
        if not any(other.type == "ok" and other.finish < call.start for other in calls):
            after = step(state, call)
            if after is not IMPOSSIBLE and has_order([each for each in calls if each is not call], after):
                return True
    return False


def is_linearizable(model, calls):
    initial = {"register": None, "set": frozenset(), "queue": (), "mutex": False}[model]
    calls = [call for call in calls if call.type != "fail"]
    return all(has_order([call for call in calls if call.key == key], initial) for key in {each.key for each in calls})


def generate_bad_calls(rng, model, keys, values):
    while True:
        calls, free, process = [], [0, 0], [0, 1]
        for number in range(rng.randint(2, 6)):
            worker, function = rng.randrange(2), rng.choice(FUNCTIONS[model])
            argument = result = None
            if function in QUERIES:
                result = rng.choice([None, *values])
                result = tuple(rng.sample(values, rng.randint(0, 2))) if model == "set" else result
            elif function == "cas":
                argument = result = (rng.choice([None, *values]), rng.choice([None, *values, *values]))
            elif model != "mutex" or values[0] == "holder":
                argument = result = rng.choice(values)
            start = max(free[worker] + 1, 10 * number)
            free[worker] = start + rng.choice([3, 3, 15])
            type_ = rng.choice(["ok"] * 6 + ["fail", "info"])
            result = result if type_ == "ok" else argument
            calls.append(
                Call(process[worker], function, rng.choice(keys), argument, result, type_, start, free[worker])
            )
            process[worker] += 2 * (type_ == "info")
        # Keep only violations that depend on several calls. Others survive most damage, which would test nothing.
        if not is_linearizable(model, calls):
            without_one = (calls[:at] + calls[at + 1 :] for at in range(len(calls)))
            if sum(is_linearizable(model, rest) for rest in without_one) >= 2:
                return calls


def to_entries(calls, layout, timed):
    """Jepsen entries. "truth" is the key of the call, which only the oracle sees."""
    entries = []
    for call in calls:
        for type_, value, time in (("invoke", call.argument, call.start), (call.type, call.result, call.finish)):
            entry = {"process": call.process, "type": type_, "f": call.function, "time": time, "truth": call.key}
            entry["value"] = (call.key, value) if layout == "pairs" else value
            entries.append(entry | ({"key": call.key} if layout == "field" else {}))
    entries.sort(key=lambda entry: entry["time"])
    return [{name: value for name, value in entry.items() if timed or name != "time"} for entry in entries]


def from_entries(entries, layout):
    calls, open_calls, clocks = [], {}, {}
    for position, entry in enumerate(entries):
        process, type_, function, value = map(entry.get, ("process", "type", "f", "value"))
        call = open_calls.pop(process, None)
        if type_ == "info" and call is None:
            continue
        time = (entry.get("time", 0), position)
        if (
            None in (process, type_, function)
            or (type_ == "invoke") != (call is None)
            or time < clocks.get(process, ())
        ):
            raise Meaningless
        clocks[process] = time
        key = entry.get("key") or entry["truth"]
        if layout == "pairs" and type(value) is tuple and len(value) == 2:
            may_be_keyed = function != "cas" or type(value[1]) is tuple
            if may_be_keyed and (call is None or value[0] == call.key):
                key, value = value
        if call is None:
            calls.append(Call(process, function, key, value, None, "info", time, None))
            open_calls[process] = calls[-1]
            continue
        call.type, call.finish, call.result = type_, time, value
        if function != call.function:
            raise Meaningless
        # The completion gives the written value, unless it is of another type.
        if type_ == "ok" and value is not None and (call.argument is None or type(value) is type(call.argument)):
            call.argument = value if function in ("write", "cas") or call.argument is None else call.argument
        elif type_ == "info" and call.argument is None:
            call.argument = value
    return calls


def to_lines(calls, layout):
    lines = []
    for call in calls:
        line = {"client": call.process, "kind": KINDS[call.function], "start": call.start, "truth": call.key}
        line |= {"finish": call.finish, "outcome": OUTCOMES[call.type]} | (
            {"key": call.key} if layout == "field" else {}
        )
        if call.function == "cas":
            line |= {"expected": call.argument[0], "value": call.argument[1]}
        else:
            line |= {"result": call.result} if call.function == "read" else {"value": call.argument}
        lines.append(line)
    return lines


def from_lines(lines):
    functions, types = ({new: old for old, new in names.items()} for names in (KINDS, OUTCOMES))
    calls = []
    for line in lines:
        function, finish = functions[line["kind"]], line.get("finish")
        type_ = types[line.get("outcome") or ("unknown" if finish is None else "ok")]
        argument = (line["expected"], line["value"]) if function == "cas" else line.get("value")
        key = line.get("key") or line["truth"]
        calls.append(Call(0, function, key, argument, line.get("result"), type_, line["start"], finish))
    return calls


def damage(rng, records, layout):
    """Remove, rename or change one field of an entry, or of both entries of a call. Also returns whether it renamed."""
    records = copy.deepcopy(records)
    at = rng.randrange(len(records))
    chosen = [records[at]]
    if records[at].get("type") == "invoke" and rng.random() < 0.7:
        chosen.append(next(each for each in records[at + 1 :] if each["process"] == records[at]["process"]))
    name = rng.choice([each for each in (*records[at], "key", "value") if each in records[at] and each != "truth"])
    how = rng.choice(["remove", "rename", "nil", "copy", "key"])
    misspelled = rng.choice([SYNONYMS.get(name, name.upper()), name + "s", name[:-1]])
    other = rng.choice([each[name] for each in records if name in each])
    rekey = rng.choice([lambda pair: pair[1], lambda pair: ("c", pair[1]), lambda pair: (pair[0], None)])
    for record in chosen:
        value = record.pop(name)
        if how == "rename":
            record[misspelled] = value
        elif how == "nil" and name != "time":
            record[name] = None
        elif how == "key" and name == "value" and layout == "pairs":
            record[name] = rekey(value)
        elif how != "remove":
            record[name] = other
    return records, how == "rename"


def to_edn(value):
    if isinstance(value, tuple):
        return f"[{' '.join(map(to_edn, value))}]"
    return "nil" if value is None else f":{value}" if isinstance(value, str) else str(value)


def render(records, notation):
    records = [{name: value for name, value in record.items() if name != "truth"} for record in records]
    if notation != "jepsen-edn":
        return "\n".join(map(json.dumps, records))
    return "\n".join("{" + ", ".join(f":{name} {to_edn(each)}" for name, each in r.items()) + "}" for r in records)


def passes_silently(text, notation, model):
    source = io.BytesIO(text.encode())
    try:
        if model == "register":
            history = read(source, format=notation)
        else:
            history = read_for_model(source, load_model(model), format=notation)
    except Unreadable:
        return False
    result = check(history)
    return result.verdict is Verdict.OK and not history.warnings and not result.warnings


def find_false_pass(seed):
    rng = random.Random(seed)
    notation = rng.choice(["jepsen-edn", "jepsen-edn", "jepsen-json", "jsonl"])
    model = "register" if notation == "jsonl" else rng.choice(["register", *FUNCTIONS])
    layout = rng.choice(["none", "field"] if notation == "jsonl" else ["none", "field", "pairs", "pairs"])
    values = [(1, 7), (2, 8), (1, 9)] if notation != "jsonl" and rng.random() < 0.3 else [1, 2, 3]
    values = ["holder", "other"] if model == "mutex" and rng.random() < 0.5 else values
    calls = generate_bad_calls(rng, model, [None] if layout == "none" else ["a", "b"], values)
    if notation != "jsonl" and rng.random() < 0.3:
        # As in a history that Knossos has completed, reads are invoked with their result.
        for call in calls:
            call.argument = call.result if call.function in QUERIES else call.argument
    records = to_lines(calls, layout) if notation == "jsonl" else to_entries(calls, layout, rng.random() < 0.5)
    if passes_silently(render(records, notation), notation, model):
        return render(records, notation)
    for _ in range(8):
        damaged, renamed = damage(rng, records, layout)
        text = render(damaged, notation)
        if not passes_silently(text, notation, model):
            continue
        try:
            calls = from_lines(damaged) if notation == "jsonl" else from_entries(damaged, layout)
            if not renamed and is_linearizable(model, calls):
                continue
        except Meaningless, KeyError, TypeError:
            pass
        return f"seed {seed}, {model}, keys {layout}:\n{text}"
    return None


# In parts, so that none comes near the time limit for one test on a busy machine.
MORE_SEEDS = range(60, 2_500)


@pytest.mark.parametrize("seeds", [range(60), MORE_SEEDS], ids=lambda seeds: f"{seeds.start}:{seeds.stop}")
def test_damage_never_gives_a_silent_false_pass(seeds):
    for seed in seeds:
        found = find_false_pass(seed)
        assert found is None, found


_KEYS = "paxoskv.check.formats.keys:"
MUTANTS = (
    Mutant("a call without a key gets its own", "keys", _KEYS + "_JepsenKeys._find_missing_key", "<= 1", "<= 9"),
    Mutant(
        "a line without a key gets its own",
        "keys",
        "paxoskv.check.formats.jsonl:_Reader.finish",
        "if is_mixed",
        "if False",
    ),
    Mutant(
        "ambiguous pairs are read as keys", "keys", _KEYS + "_JepsenKeys.compare_readings", "is_blind(history)", "True"
    ),
    Mutant(
        "a clock that steps back reorders calls",
        "time",
        "paxoskv.check.formats.jepsen.calls:pair_entries",
        "is_reordered=is_reordered",
        "is_reordered=False",
        also=("paxoskv.check.formats.reading",),
    ),
    Mutant(
        "misspelled fields are ignored",
        "fields",
        "paxoskv.check.formats.spelling:Spelling.warn",
        "if name not in self._reported",
        "if name in self._reported",
    ),
)


@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_the_property_catches_a_broken_reader(mutant):
    with planted(mutant):
        assert any(map(find_false_pass, range(2_000)))
