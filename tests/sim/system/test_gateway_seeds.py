"""Random seeds with gateways pass, replay exactly, and catch the mutants of a gateway."""

import itertools

import pytest
from harness.mutants import Mutant, planted

from paxoskv.sim.system.branches import GATEWAY_BRANCHES
from paxoskv.sim.system.scenario import GATEWAY_FAULTS
from paxoskv.sim.system.seeds import SystemSimulations, change
from paxoskv.sim.system.simulation import simulate

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
RUNS_MAX = 40
FEW_OTHERS = ("clients=1", "cold_keys=0", "watchers=0", "lockers=0", "expirers=0", "leases=0")
"""Saves the time of the workloads that use no gateway."""


def short_scenarios(mode, first_seed, needs=bool):
    simulations = SystemSimulations(mode, changes=("gateways=2", *FEW_OTHERS), transactions=False)
    scenarios = map(simulations.configuration, itertools.count(first_seed))
    return itertools.islice((each for each in scenarios if each.duration_s <= 4 and needs(each)), RUNS_MAX)


def test_some_default_seeds_have_gateways_and_no_trial_has():
    scenarios = [each for each in map(SystemSimulations("paxos").configuration, range(200)) if each.gateways]
    assert 25 < len(scenarios) < 60
    assert all(each.redis_clients and not each.trial for each in scenarios)
    assert any(each.replicas for each in scenarios)
    assert any(each.transaction_redis_clients for each in scenarios)


@MODES
def test_random_seeds_pass_and_reach_every_rare_branch_of_a_gateway(mode):
    unreached = set(GATEWAY_BRANCHES)
    for scenario in short_scenarios(mode, 0, lambda each: len(set(GATEWAY_FAULTS) & kinds_of(each)) > 2):
        report = simulate(scenario)
        assert report.failure is None, scenario.seed
        if not (unreached := {name for name in unreached if not report.marks[name]}):
            break
    assert not unreached


def kinds_of(scenario):
    return {fault.kind for fault in scenario.faults}


def test_a_seed_with_gateways_replays_exactly_and_also_runs_without_them():
    scenario, logs = next(short_scenarios("paxos", 0, lambda each: "kill-gateway" in kinds_of(each))), ([], [])
    for log in logs:
        simulate(scenario, log.append)
    assert logs[0] == logs[1]
    report = simulate(change(scenario, ["gateways=0"]))
    assert (report.failure, report.marks["fault kill-gateway"]) == (None, 0)


ORDER = "paxoskv.gateway.write_order:"
MUTANTS = [
    (
        Mutant("a line is a stack", "G1", ORDER + "WriteOrder.submit", "waiting.append(", "waiting.appendleft("),
        "order",
        0,
    ),
    (
        Mutant(
            "a run is sent again",
            "G1",
            ORDER + "_Line._results_of",
            "return answer.results\n",
            "return answer.results[:1]\n",
        ),
        "duplicate",
        5,
    ),
    (
        Mutant(
            "an unknown outcome is definite", "G2", "paxoskv.gateway.relay:result_of", "not error.definite", "False"
        ),
        "illegal",
        11,
    ),
    (
        Mutant(
            "a TTL is in seconds",
            "G3",
            "paxoskv.gateway.relay:expiry_fields",
            "None, lifetime_ms",
            "None, 1 + lifetime_ms // 1000",
        ),
        "expiry",
        0,
    ),
]
"""Each with the failure that it causes, and the seed at which the search starts."""


@pytest.mark.interpreted
@pytest.mark.parametrize(("mutant", "kind", "first_seed"), MUTANTS, ids=[str(each[0]) for each in MUTANTS])
def test_a_random_seed_catches_the_mutant_and_passes_without_it(mutant, kind, first_seed):
    with planted(mutant):
        for scenario in short_scenarios("paxos", first_seed):
            if (failure := simulate(scenario).failure) and failure.kind == kind:
                break
        else:
            pytest.fail(f"{RUNS_MAX} seeds miss this mutant")
    assert simulate(scenario).failure is None
