"""Maps seeds to scenarios for `paxoskv simulate --system`, and shrinks a failing one."""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from paxoskv.sim.engine.run import Report
from paxoskv.sim.overrides import Parameter, Shrinker, keep_faults, parameters_of, parse
from paxoskv.sim.system.scenario import (
    DAMAGE_TRIALS,
    LIGHT_TRIALS,
    LOAD_TRIALS,
    OPERATIONS,
    TRIAL_NODES_MIN,
    Scenario,
    add_blanks,
    add_gateways,
    add_pipeliners,
    add_spike,
    add_transactions,
    draw,
    economize,
    only_transactions,
    only_trial,
)
from paxoskv.sim.system.simulation import simulate

_WORKLOADS: Final = (
    *("redis_clients", "watchers", "lockers", "expirers", "leases", "cold_keys", "cancel", "ambush"),
    *("transaction_redis_clients", "transaction_watchers", "fencers", "transaction_clients", "gateways"),
    *("other_cache_bytes", "old_journals", "pipeliners", "crowd", "blanks", "excess_blanks"),
)
"""The parameters that 0 switches off. The others must be positive."""
_TRANSACTIONS_SHARE: Final = 0.2
_GATEWAYS_SHARE: Final = 0.25
_PIPELINERS_SHARE: Final = 0.15
"""Of the seeds without gateways. All others have pipeliners."""
_CROWDS: Final = (0, 0, 0, 2, 5, 20)
_SHORT_ACCEPTS_SHARE: Final = 0.3
_SPIKES_SHARE: Final = 0.03
_BLANKS_SHARE: Final = 0.3
_TRIALS_SHARE: Final = 0.2
# A trial under load costs as much as ten other runs.
_LOAD_TRIALS_SHARE: Final = 0.01
_DAMAGE_TRIALS_SHARE: Final = 0.04
_SHRINK_ATTEMPTS_MAX: Final = 100
_PARAMETERS: Final = {
    **{
        name: Parameter(each.kind, is_positive=name not in _WORKLOADS)
        for name, each in parameters_of(Scenario, fixed=("seed", "nodes", "replicas", "timer_slack_s")).items()
        if each.kind in (int, float)
    },
    "faults": Parameter(str),
    "trial": Parameter(str),
}


@dataclass(frozen=True, slots=True)
class SystemSimulations:
    """Applies the same options to each seed. With `nodes=None` or `replicas=0`, the seed chooses."""

    mode: str
    nodes: int | None = None
    operations: int = OPERATIONS
    changes: tuple[str, ...] = ()
    replicas: int = 0
    transactions: bool | None = None
    """True for short runs with only transactions. False for none, and no trials, gateways, pipeliners or blanks."""

    def configuration(self, seed: int) -> Scenario:
        """Return the scenario of a seed. Raises ValueError if the overrides are invalid for it."""
        scenario = draw(seed, self.mode, self.nodes, self.operations, self.replicas)
        if self.transactions:
            return change(only_transactions(scenario), self.changes)
        scenario = economize(scenario)
        if self.transactions is None and random.Random(f"{seed} has transactions").random() < _TRANSACTIONS_SHARE:
            scenario = add_transactions(scenario)
        elif self.transactions is None and scenario.nodes >= TRIAL_NODES_MIN:
            rng = random.Random(f"{seed} has a trial")
            if (share := rng.random()) < _TRIALS_SHARE + _LOAD_TRIALS_SHARE:
                scenario = only_trial(scenario, rng.choice(LIGHT_TRIALS if share < _TRIALS_SHARE else LOAD_TRIALS))
            elif share > 1 - _DAMAGE_TRIALS_SHARE:
                scenario = only_trial(scenario, rng.choice(DAMAGE_TRIALS))
        is_ordinary = self.transactions is None and not scenario.trial
        if is_ordinary and random.Random(f"{seed} has a gateway").random() < _GATEWAYS_SHARE:
            scenario = add_pipeliners(add_gateways(scenario))
        elif is_ordinary and random.Random(f"{seed} has pipeliners").random() < _PIPELINERS_SHARE:
            scenario = add_pipeliners(scenario)
        if is_ordinary:
            scenario = replace(scenario, crowd=random.Random(f"{seed} has a crowd").choice(_CROWDS))
        may_spike = is_ordinary and scenario.nodes >= TRIAL_NODES_MIN
        if may_spike and random.Random(f"{seed} has a spike").random() < _SPIKES_SHARE:
            scenario = add_spike(scenario)
        elif is_ordinary and random.Random(f"{seed} is blank").random() < _BLANKS_SHARE:
            scenario = add_blanks(scenario)
        if is_ordinary and random.Random(f"{seed} has short accepts").random() < _SHORT_ACCEPTS_SHARE:
            # The workloads' values are far below the usual size limit.
            scenario = replace(scenario, capacity=replace(scenario.capacity, short_accept_bytes=1))
        return change(scenario, self.changes)

    def simulate(self, seed: int) -> Report:
        """Run and check one seed. Raises as `configuration` does."""
        return simulate(self.configuration(seed))

    def shrink(self, seed: int, kind: str, tried: Callable[[int], object]) -> list[str]:
        """Return overrides that drop the faults and workloads which this kind of failure does not need."""
        scenario = self.configuration(seed)

        def fails(changes: list[str]) -> bool:
            failure = simulate(change(scenario, changes)).failure
            return failure is not None and failure.kind == kind

        def reductions(changes: list[str]) -> dict[str, list[int]]:
            now = change(scenario, changes)
            return {name: [0] for name in _WORKLOADS if getattr(now, name)}

        return Shrinker(len(scenario.faults), reductions, fails, tried, _SHRINK_ATTEMPTS_MAX).shrink()


def change(scenario: Scenario, changes: Sequence[str]) -> Scenario:
    """Apply overrides such as "lockers=0" or "faults=3,7". Raises ValueError."""
    for text in changes:
        name, value = parse(text, _PARAMETERS)
        if name == "faults":
            value = keep_faults(scenario.faults, value, scenario.seed)
        elif name in ("gateways", "pipeliners") and value and not getattr(scenario, name):
            if scenario.trial:
                continue  # A trial has no Redis clients.
            scenario = add_gateways(scenario) if name == "gateways" else add_pipeliners(scenario)
        elif name == "blanks" and value and not scenario.blanks:
            scenario = add_blanks(scenario)
            if not scenario.blanks:
                continue
        scenario = only_trial(scenario, value) if name == "trial" else replace(scenario, **{name: value})
    return scenario
