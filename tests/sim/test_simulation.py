"""Simulation runs are deterministic, both engines pass them, and regression seeds stay effective."""

import gc
import subprocess
import sys
from collections import Counter
from dataclasses import replace

import pytest
from harness.digests import digest
from harness.mutants import Mutant, planted

from paxoskv.sim.engine import run
from paxoskv.sim.engine.configuration import draw
from paxoskv.sim.engine.fault_schedule import fault_kinds
from paxoskv.sim.engine.faults import Fault
from paxoskv.sim.engine.simulation import Simulation
from paxoskv.sim.engine.trace import Trace

MODES = ("paxos", "raft")

# Seeds that have exposed a bug.
REGRESSIONS = (8, 92, 94, 183, 305, 318, 380, 512, 710, 1484, 2140, 2293)

# Fixed bugs as mutants, with the seeds that catch them.
FIXED_BUGS = {
    Mutant(
        "a read is retried after its record has been evicted",
        "section 4",
        "paxoskv.paxos.read.reader:Reader.retry",
        "self._acceptor.records.has((key_read.key,))",
        "True",
    ): (318,),
}


# Engine bugs: concurrent snapshot reads (17), a snapshot installed without its entries (122), an evicted record missing
# from a snapshot (2630), a probe into a compacted log (73318) and a stale snapshot chunk (102221). The other seeds
# exposed false alarms in the simulator's checks.
RAFT_REGRESSIONS = (17, 122, 500, 1134, 1915, 2630, 73318, 102221, 109331, 118407, 460886)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("seed", [0, 1, 2, 7])
def test_a_seed_gives_the_same_run_in_another_process(seed: int, mode: str) -> None:
    """The trace must not depend on hash randomization."""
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


def test_tracing_does_not_change_a_run() -> None:
    lines: list[str] = []
    traced = Simulation(draw(3, operations=60), Trace(lines.append)).run()
    plain = Simulation(draw(3, operations=60)).run()
    assert lines
    assert (traced.steps, traced.frames, traced.seconds) == (plain.steps, plain.frames, plain.seconds)


# No faults, and as many concurrent operations on two keys as a few pipelining clients would issue.
FAULT_FREE_CONTENTION = (
    *("faults=", "loss=0", "duplicate=0", "straggle=0", "timeout_s_min=30", "timeout_s_max=60"),
    *("clients=48", "keys=2", "think_s=0", "expiring=0", "workload=mixed", "cache_bytes=268435456", "in_flight=65536"),
)


@pytest.mark.parametrize("seed", [1, 5, 6, 18, 27, 29, 31, 36, 47, 49, 52, 56])
def test_contention_without_faults_causes_no_unknown_outcome(seed: int) -> None:
    """These seeds depend on remembered results of duplicates and on late forward replies."""
    report = run.simulate(run.change(draw(seed, operations=1000), FAULT_FREE_CONTENTION))
    assert report.failure is None
    assert set(report.outcomes) == {"ok"}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("first", range(0, 40, 20))
def test_random_runs_violate_no_property(first: int, mode: str) -> None:
    for report in run.simulate_all(run.Simulations(mode, None, 200), range(first, first + 20)):
        assert report.failure is None, f"paxoskv simulate --mode {mode} --seeds {report.seed} --ops 200"


@pytest.mark.parametrize("mode", MODES)
def test_swarm_runs_violate_no_property(mode: str) -> None:
    parts = 0
    for report in run.simulate_all(run.Simulations(mode, None, 120, swarm=True), range(30)):
        assert report.failure is None, f"paxoskv simulate --mode {mode} --seeds {report.seed} --ops 120 --swarm"
        parts += report.marks.get("parts_of_frames", 0)
    assert parts, "no frame arrived in parts"


@pytest.mark.parametrize(
    ("mode", "seed"), [("paxos", seed) for seed in REGRESSIONS] + [("raft", seed) for seed in RAFT_REGRESSIONS]
)
def test_regression_seeds_pass(mode: str, seed: int) -> None:
    assert run.simulate(draw(seed, mode)).failure is None


@pytest.mark.parametrize(
    ("mutant", "seed"), [(mutant, seed) for mutant, seeds in FIXED_BUGS.items() for seed in seeds], ids=str
)
def test_regression_seeds_still_catch_their_bugs(mutant: Mutant, seed: int) -> None:
    """A change to the engine can make a seed miss the bug that it was recorded for."""
    assert seed in REGRESSIONS
    with planted(mutant):
        assert run.simulate(draw(seed)).failure is not None


def test_the_refinement_check_allows_an_expiry_in_an_accept_that_a_single_replica_repeats() -> None:
    assert run.Simulations("paxos", None, 300).simulate(1407).failure is None


def test_no_row_is_damaged_while_a_short_vote_that_another_replica_lacks_depends_on_it() -> None:
    assert run.Simulations("paxos", None, 300).simulate(320).failure is None


def test_a_sole_replica_without_a_cache_lets_a_remote_transaction_finish() -> None:
    assert run.Simulations("paxos", None, 300, moves=True).simulate(76).failure is None


def test_the_refinement_check_allows_a_confirmed_tombstone_in_place_of_a_damaged_row() -> None:
    assert run.Simulations("paxos", None, 300).simulate(267).failure is None


def test_the_recovery_check_allows_the_journal_to_restore_a_vote_that_damage_has_hidden() -> None:
    assert run.Simulations("paxos", None, 300).simulate(343).failure is None


def test_the_refinement_check_allows_a_prepare_at_the_ballot_of_a_refused_take_over() -> None:
    assert run.Simulations("paxos", None, 300).simulate(2806).failure is None


@pytest.mark.parametrize("seed", [3758, 4261])
def test_a_sync_need_not_dispute_a_vote_that_is_cast_at_the_start_of_its_page(seed) -> None:
    assert run.Simulations("paxos", None, 300, moves=True).simulate(seed).failure is None


def test_the_replay_check_allows_a_promise_that_is_loaded_again_before_its_commit() -> None:
    assert run.Simulations("paxos", None, 300, moves=True).simulate(180).failure is None


def test_runs_with_arriving_slots_combine_moves_collection_and_short_accepts() -> None:
    configurations = map(run.Simulations("paxos", None, 300, moves=True).configuration, range(100))
    aimed = [each for each in configurations if each.checkpoint_races]
    assert len(aimed) > 20
    marks = Counter()
    for configuration in aimed[:2]:
        report = run.simulate(configuration)
        assert report.failure is None
        marks += report.marks
    for name in ("checkpoint races", "checkpoint keeps a deleted record", "replay skips a short accept", "crashes"):
        assert marks[name], name
    for name in ("tombstones collected", "records purged", "votes copied"):
        assert marks[f"reference: {name}"] >= 5, name


def test_most_operations_complete() -> None:
    """Runs in which most operations fail would reveal few bugs."""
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
def test_coverage_counters_report_reached_and_unreached_paths(mode: str) -> None:
    reports, unreached = [], {*MARKS[mode], *MARKS_OF_BOTH}
    while unreached and len(reports) < 40:
        reports.append(run.simulate(draw(len(reports), mode, operations=100)))
        unreached = {mark for mark in unreached if not reports[-1].marks[mark]}
    assert not unreached
    for fault in fault_kinds(mode):
        assert f"fault {fault}" in reports[0].marks
    assert reports[0].marks["overloaded"] == 0


def test_overrides_are_applied_or_rejected_with_a_message() -> None:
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


def test_healing_succeeds_when_no_event_is_pending() -> None:
    """A single idle node produces no event that would trigger the restart check."""
    assert (
        run.simulate(run.change(draw(103, operations=1500), [*FAULT_FREE_CONTENTION, "workload=contended"])).failure
        is None
    )


def test_the_cluster_recovers_from_overlapping_faults() -> None:
    configuration = draw(0, nodes=3)
    faults = [
        Fault(kind, operation, 0.0, lasts_s, 1, 2, 0.5)
        for operation, lasts_s in ((5, 0.03), (6, 0.01), (7, 0.5))
        for kind in ("crash", "pause", "partition", "cut-one-way", "flap", "lossy-link", "disk-stall", "disk-full")
    ]
    assert run.simulate(replace(configuration, faults=tuple(faults))).failure is None


def test_simulations_restore_the_garbage_collector_settings() -> None:
    """A raised threshold would delay collection in the calling process."""
    before = gc.get_threshold(), gc.get_freeze_count()
    list(run.simulate_all(run.Simulations("paxos", None, 10), range(1)))
    assert gc.get_threshold() == before[0]
    assert gc.get_freeze_count() <= before[1]


def test_the_final_probes_are_repeated_after_a_late_change_has_removed_a_node():
    report = run.Simulations("raft", None, 300, moves=True).simulate(559)
    assert report.failure is None
    assert report.marks["moves finished"] == 1
