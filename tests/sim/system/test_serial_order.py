"""Random seeds with pipelining Redis clients fit one serial order, and catch the mutants that break it."""

import itertools
from dataclasses import replace

import pytest
from harness.mutants import Mutant, planted

from paxoskv.sim.system.branches import PIPELINE_BRANCHES
from paxoskv.sim.system.scenario import ROOMY, Fault, draw
from paxoskv.sim.system.seeds import SystemSimulations
from paxoskv.sim.system.simulation import simulate

RUNS_MAX = 100
FIRST_SEEDS = {("raft", 0): (5, 43)}
"""In the first, writes to one key wait for a lock, and some fail. The second has an unknown outcome, which is rare."""
NO_OTHERS = ("clients=1", "cold_keys=0", "watchers=0", "lockers=0", "expirers=0", "leases=0", "redis_clients=0")
"""Saves the time of the other workloads."""


def short_scenarios(mode, gateways):
    changes = (f"gateways={gateways}", "pipeliners=4", *NO_OTHERS)
    simulations = SystemSimulations(mode, changes=changes, transactions=False)
    scenarios = map(
        simulations.configuration, itertools.chain(FIRST_SEEDS.get((mode, gateways), ()), itertools.count())
    )
    return itertools.islice((each for each in scenarios if each.duration_s <= 4), RUNS_MAX)


def test_default_seeds_have_pipeliners_on_nodes_and_gateways_and_with_shards():
    scenarios = [each for each in map(SystemSimulations("paxos").configuration, range(300)) if each.pipeliners]
    assert len({(bool(each.gateways), bool(each.replicas)) for each in scenarios}) == 4
    assert not any(each.trial for each in scenarios)


@pytest.mark.parametrize("gateways", [0, 2])
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_random_seeds_fit_one_serial_order_and_reach_every_outcome(mode, gateways):
    unreached = set(PIPELINE_BRANCHES)
    for scenario in short_scenarios(mode, gateways):
        report = simulate(scenario)
        assert report.failure is None, scenario.seed
        if not (unreached := {name for name in unreached if not report.marks[name]}):
            break
    assert not unreached


REDIS = "paxoskv.frontends.redis."
READS = "paxoskv.transactions.reads:Reads."
CONFIRM = REDIS + "atomic.requests:Requests.confirm"
MUTANTS = {
    Mutant("readers do not wait for marked locks", "X29", READS + "read", " or lock.is_marked", ""): 118,
    Mutant("checks ignore marked locks", "X30", READS + "read_for_checks", "if lock.is_marked", "if False"): 18,
    Mutant("a batch checks nothing", "X30", REDIS + "atomic.batch:Batch._commit_plain", "=known", "={}"): 2,
    Mutant("reads make one pass", "X9", CONFIRM, "len(first) < 2", "True"): 6,
    Mutant(
        "an absent key always counts as unchanged",
        "S1",
        "paxoskv.core.stamps:is_unchanged",
        "if later.is_exact:",
        "return True\n        if later.is_exact:",
        also=(REDIS + "atomic.batch", REDIS + "atomic.requests", "paxoskv.transactions.checks"),
    ): 2,
    Mutant("writes run after a failure", "G6", "paxoskv.frontends.stalls:Stalls.check", "if writes", "if False"): 0,
    Mutant("key order has no barrier", "G1", REDIS + "order:Order.add", "if self.lines and", "if False and"): 3,
}
"""Each with the seed at which the search starts."""


def calm_scenario(seed):
    """Three fast nodes whose only fault is slow coordinators. Every fourth seed overloads them."""
    scenario = draw(seed, "paxos", nodes=3, operations=60)
    idle = dict.fromkeys(("clients", "redis_clients", "watchers", "lockers", "expirers", "leases"), 0)
    faults = (Fault("slow-coordinators", 0.0, 2.0, seed),)
    scenario = replace(scenario, duration_s=2.0, faults=faults, ambush=0.0, cancel=0.0, pipeliners=4, **idle, **ROOMY)
    return scenario if seed % 4 else replace(scenario, operations_max=4)


@pytest.mark.interpreted
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_a_random_seed_catches_the_mutant_and_passes_without_it(mutant):
    with planted(mutant):
        for seed in range(MUTANTS[mutant], MUTANTS[mutant] + RUNS_MAX):
            if (failure := simulate(calm_scenario(seed)).failure) and failure.kind == "order":
                break
        else:
            pytest.fail(f"{RUNS_MAX} seeds miss this mutant")
    assert simulate(calm_scenario(seed)).failure is None
