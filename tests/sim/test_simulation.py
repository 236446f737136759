"""Universes: the same seed is the same universe, the engine stands them, and its former bugs stay found."""

import gc
import subprocess
import sys
from dataclasses import replace

import pytest
from harness.digests import digest
from harness.mutants import Mutant, planted

from paxoskv.sim import run
from paxoskv.sim.configuration import CRASH, REPLACE, Fault, draw, fault_kinds
from paxoskv.sim.simulation import Simulation
from paxoskv.sim.trace import Trace

MODES = ("paxos", "raft")

# Universes in which the engine once failed, or does when what mended it is undone (`UNMENDED`).
REGRESSIONS = (8, 92, 94, 183, 305, 318, 380, 512, 710, 1484, 2140, 2293)

# What once was wrong, and the universes that find it still.
UNMENDED = {
    Mutant(
        "a read is retried after its record has been evicted",
        "section 4",
        "paxoskv.paxos.read.reader:Reader.retry",
        "self._acceptor.records.has((key_read.key,))",
        "True",
    ): (8,),
}


# 122: a restarted node took a snapshot over without the entries that it builds on, which no row of its journal had
# called committed. 17: of two snapshots that asked storage in one turn, one never went on. 2630: a record that left
# memory before its turn was in no part of a snapshot. 500: the watch did not know of entries that a checkpoint stores.
# 73318: what a probe follows was compacted away, and no answer was taken for one to the probe any more.
# 102221: a part of a former snapshot came late, and took back what the present one had brought (S5).
# 109331: no fault of the engine: a node was catching up, an entry in a round trip, and was not given the time.
# 118407: nor here: a node came to lead in a term that was past already, without what the next one had committed.
# 460886: nor here: a node that was three entries behind refused a scan, which was not tried again as other calls are.
# 1134, 1915: nor here: a node that refused at once while it caught up was given a tenth of the time.
RAFT_REGRESSIONS = (17, 122, 500, 1134, 1915, 2630, 73318, 102221, 109331, 118407, 460886)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("seed", [0, 1, 2, 7])
@pytest.mark.slow
def test_the_same_seed_is_the_same_universe_in_another_process_too(seed: int, mode: str) -> None:
    """Byte for byte, whatever order another process's hashes give its sets."""
    code = f"import sys; sys.path[:0] = {sys.path!r}\nfrom harness.digests import digest\n"
    code += f"print(digest({seed}, {mode!r}))"
    other = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        check=True,
        env={"PYTHONHASHSEED": "12345"},
    )
    assert other.stdout.strip() == digest(seed, mode) == digest(seed, mode)


def test_a_trace_is_of_what_happened_and_does_not_change_it() -> None:
    lines: list[str] = []
    traced = Simulation(draw(3, operations=60), Trace(lines.append)).run()
    plain = Simulation(draw(3, operations=60)).run()
    assert lines
    assert (traced.steps, traced.frames, traced.seconds) == (plain.steps, plain.frames, plain.seconds)


# As many operations on two keys at once as a few clients that pipeline would have.
CALM_AND_CROWDED = (
    *("faults=", "loss=0", "duplicate=0", "straggle=0", "timeout_s_min=30", "timeout_s_max=60"),
    *("clients=48", "keys=2", "think_s=0", "expiring=0", "workload=mixed", "cache_bytes=268435456", "in_flight=65536"),
)


@pytest.mark.parametrize("seed", [1, 5, 6, 18, 27, 29, 31, 36, 47, 49, 52, 56])
def test_where_nothing_fails_every_outcome_is_known_however_many_fight_for_a_key(seed: int) -> None:
    """Each of these had some that were not: what a holder had passed was forgotten, or its answer came late."""
    report = run.simulate(run.change(draw(seed, operations=1000), CALM_AND_CROWDED))
    assert report.failure is None
    assert set(report.outcomes) == {"ok"}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("first", range(0, 100, 20))
@pytest.mark.slow
def test_nothing_goes_wrong_in_any_universe(first: int, mode: str) -> None:
    for report in run.simulate_all(run.Simulations(mode, None, 200), range(first, first + 20)):
        assert report.failure is None, f"paxoskv simulate --mode {mode} --seeds {report.seed} --ops 200"


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.slow
def test_nor_in_a_swarm(mode: str) -> None:
    parts = 0
    for report in run.simulate_all(run.Simulations(mode, None, 120, swarm=True), range(30)):
        assert report.failure is None, f"paxoskv simulate --mode {mode} --seeds {report.seed} --ops 120 --swarm"
        parts += report.marks.get("parts_of_frames", 0)
    assert parts, "no frame was a long one"


@pytest.mark.parametrize(
    ("mode", "seed"), [("paxos", seed) for seed in REGRESSIONS] + [("raft", seed) for seed in RAFT_REGRESSIONS]
)
def test_former_failures_stay_mended(mode: str, seed: int) -> None:
    assert run.simulate(draw(seed, mode)).failure is None


@pytest.mark.parametrize(
    ("mutant", "seed"), [(mutant, seed) for mutant, seeds in UNMENDED.items() for seed in seeds], ids=str
)
def test_what_found_a_failure_finds_it_still(mutant: Mutant, seed: int) -> None:
    """A seed outlives what it found: the engine changes, and it is a universe like any other."""
    assert seed in REGRESSIONS
    with planted(mutant):
        assert run.simulate(draw(seed)).failure is not None


def test_most_operations_complete() -> None:
    """A simulator in which nothing gets through finds nothing."""
    reports = [run.simulate(draw(seed, operations=100)) for seed in range(30)]
    completed = sum(report.outcomes["ok"] for report in reports)
    assert completed > 0.8 * sum(report.outcomes.total() for report in reports)


MARKS = {
    "paxos": ("relays_taken", "takeovers", "preemptions", "finished_writes", "fetches", "repaired", "resends"),
    "raft": (
        "votes_refused",
        "truncations",
        "back_offs",
        "snapshots_taken",
        "stepped_down",
        "resends",
        "transfers",
        "forgotten_tombstones",
    ),
}
MARKS_OF_BOTH = ("crashes", "stale_frames", "checkpoints", "torn_rows", "frames lost", "frames doubled", "loads")


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.slow
def test_branches_that_matter_are_reached_and_named_when_they_are_not(mode: str) -> None:
    reports = [run.simulate(draw(seed, mode, operations=100)) for seed in range(40)]
    for mark in MARKS[mode] + MARKS_OF_BOTH:
        assert sum(report.marks[mark] for report in reports), mark
    for fault in fault_kinds(mode):
        assert f"fault {fault}" in reports[0].marks
    assert reports[0].marks["overloaded"] == 0


def test_changes_to_a_universe_are_parsed_or_refused_with_a_sentence() -> None:
    configuration = draw(5)
    changed = run.change(configuration, ["operations=40", "loss=0.5", "faults=0"])
    assert (changed.operations, changed.wire.loss, changed.faults) == (40, 0.5, configuration.faults[:1])
    for text in ("operations", "operations=x", "nonsense=1", "faults=99", "seed=1", "mode=raft"):
        with pytest.raises(ValueError, match=r"\w+ \w+"):
            run.change(configuration, [text])
    expiring = draw(4)
    assert expiring.expiring
    with pytest.raises(ValueError, match="change expiring=0, too"):
        run.change(expiring, ["workload=contended"])
    assert run.change(expiring, ["workload=contended", "expiring=0"]).workload == "contended"


def test_a_universe_in_which_nothing_is_left_to_happen_is_whole() -> None:
    """One node, whose clients are done before the faults would end: it is up, though nothing more says so."""
    assert (
        run.simulate(run.change(draw(103, operations=1500), [*CALM_AND_CROWDED, "workload=contended"])).failure is None
    )


def test_faults_that_overlap_leave_a_whole_cluster_behind() -> None:
    configuration = draw(0, nodes=3)
    faults = [
        Fault(kind, operation, 0.0, lasts_s, 1, 2, 0.5)
        for operation, lasts_s in ((5, 0.03), (6, 0.01), (7, 0.5))
        for kind in ("crash", "pause", "partition", "cut-one-way", "flap", "lossy-link", "disk-stall", "disk-full")
    ]
    assert run.simulate(replace(configuration, faults=tuple(faults))).failure is None


def test_a_fault_does_not_start_a_new_node_that_has_no_configuration_yet() -> None:
    """It ran in the first epoch, as a cluster of its own."""
    faults = (Fault(REPLACE, 0, 0.0, 100.0, 2, 1, 0.0), Fault(CRASH, 5, 0.0, 0.001, 2, 2, 0.0))
    universe = Simulation(replace(draw(2, "raft", 3, 60), faults=faults))
    assert universe.run().failure is None
    assert universe._members.everybody[4].disk.incarnation == 1


def test_universes_leave_the_collector_of_their_process_as_it_was() -> None:
    """What later tests left behind was hardly ever collected."""
    before = gc.get_threshold(), gc.get_freeze_count()
    list(run.simulate_all(run.Simulations("paxos", None, 10), range(1)))
    assert gc.get_threshold() == before[0]
    assert gc.get_freeze_count() <= before[1]
