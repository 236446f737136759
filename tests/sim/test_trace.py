"""A trace records a run's failure and the calls that prove it."""

import json

from harness.mutants import PAXOS, planted

from paxoskv.sim.engine import run
from paxoskv.sim.engine.configuration import draw
from paxoskv.sim.engine.trace import Trace
from paxoskv.wire.trace import reading

SEEDS_MAX = 100


def test_a_violation_names_the_calls_that_prove_it() -> None:
    (mutant,) = [each for each in PAXOS if each.name == "quorum of one"]
    with planted(mutant):
        for seed in range(SEEDS_MAX):
            lines: list[str] = []
            report = run.simulate(draw(seed, operations=100), Trace(lines.append))
            if report.failure is not None and report.failure.kind == "illegal":
                break
    events = list(reading.parse((line + "\n" for line in lines), "a simulation"))
    failure = events[-1]
    assert failure["e"] == "failure"
    calls = {event["call"]: event for event in events if event["e"] == "call"}
    ends = {event["call"]: event["t"] for event in events if event["e"] == "return"}
    assert len({calls[number]["key"] for number in failure["calls"]}) == 1, json.dumps(failure)
    answered = [ends[number] for number in failure["calls"] if number in ends]
    assert answered == sorted(answered)
    assert answered, "a counterexample includes an answered call"
