"""Both simulators catch the mutants of the saved key filter, in both modes. `test_bloom.py` catches those of K2."""

import itertools

import pytest
from harness.mutants import MethodMutant, Mutant, planted

from paxoskv.sim.engine import configuration, run
from paxoskv.sim.system import scenario, simulation

pytestmark = pytest.mark.interpreted
RUNS_MAX = 200
SYMPTOM = "the saved filter lacks the stored key"

MUTANTS = (
    Mutant(
        "new keys are not saved",
        "(K1)",
        "paxoskv.core.records.bloom:StoredKeys.saving",
        "self._unsaved.extend(hashes)",
        "pass",
    ),
    Mutant(
        "any incarnation's seal is accepted",
        "(K3)",
        "paxoskv.storage.database.seal:sealed_size",
        " and int(fields[0]) == incarnation",
        "",
    ),
    Mutant(
        "the file is not compared with its seal",
        "(K4)",
        "paxoskv.storage.database.seal:verify",
        "sealer if seal and sealer.seal(int(seal.split()[0])) == seal else None",
        "sealer",
    ),
)
KEEPS_SEAL = MethodMutant(
    "a failed save keeps the seal", "(K1)", "paxoskv.sim.memory_storage:MemoryFilter.discard", lambda self: None
)
SAVES_LATE = Mutant(
    "the filter is saved beside the records",
    "(K1)",
    "paxoskv.server.checkpointer:Checkpointer._checkpoint",
    "await save_filter(context, storage, engine)",
    "context.spawn(save_filter(context, storage, engine))",
)


def first_caught(mutant, candidates, simulate):
    """Return the first candidate whose run breaks the filter's invariant with the mutant."""
    with planted(mutant):
        for candidate in itertools.islice(candidates, RUNS_MAX):
            if SYMPTOM in str(simulate(candidate).failure):
                return candidate
    pytest.fail(f"{RUNS_MAX} runs miss this mutant")


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize("mutant", [*MUTANTS, KEEPS_SEAL], ids=str)
def test_the_engine_simulator_catches_the_mutant(mutant, mode):
    drawn = (configuration.draw(seed, mode) for seed in itertools.count())
    candidates = (each for each in drawn if each.cache_bytes < 20_000 and each.journal_bytes <= 2000)
    assert run.simulate(first_caught(mutant, candidates, run.simulate)).failure is None


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize("mutant", [*MUTANTS, SAVES_LATE], ids=str)
def test_the_system_simulator_catches_the_mutant(mutant, mode):
    drawn = (scenario.draw(seed, mode) for seed in itertools.count())
    candidates = (
        each
        for each in drawn
        if each.cache_bytes <= 20_000
        and each.journal_bytes <= 2000
        and any(fault.kind == "kill-all" for fault in each.faults)
    )
    assert simulation.simulate(first_caught(mutant, candidates, simulation.simulate)).failure is None
