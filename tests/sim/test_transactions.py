"""Random runs with transactions pass, and the checks of their histories reject what they should."""

import json
from dataclasses import replace

import pytest
from click.testing import CliRunner
from harness.mutants import planted

from paxoskv.cli import main
from paxoskv.core import operations, transaction
from paxoskv.core.operations import APPEND, DELETE, GET, INCR, PUT
from paxoskv.core.rare_branches import branch_counts
from paxoskv.core.results import Result
from paxoskv.core.transaction import Action, Answer
from paxoskv.sim.engine import run, transaction_calls, transaction_history
from paxoskv.sim.engine.call import OK, RecordedCall
from paxoskv.sim.engine.trace import Trace
from paxoskv.tools.film.reel import make_reel
from paxoskv.wire.trace import reading

from . import transaction_mutants

MODES = ("paxos", "raft")
RUNS_MAX = 150
# In ordinary runs, transactions with checks seldom meet each other.
CROWDED_CHECKS = (
    *("operations=100", "checks=1", "transactions=1", "clients=6", "keys=2", "workload=append", "expiring=0"),
    *("faults=", "crowding=0.7", "bursts=0.7"),
)


def configure(mode, seed, **options):
    return run.Simulations(mode, 3, 30, transactions=True, **options).configuration(seed)


@pytest.mark.parametrize("mode", MODES)
def test_random_runs_pass_and_reach_every_probe_of_the_layer(mode):
    unreached = {*branch_counts("transactions"), "layer holds", "layer snapshots", "layer evictions"}
    if mode == "paxos":
        unreached.remove("commit in doubt is repeated")  # Rare here. In Raft, snapshots lose results.
    for seed in range(RUNS_MAX):
        changes = ("log_bytes=50",) if mode == "raft" and seed > 3 else ()
        changes += CROWDED_CHECKS if seed == 0 else ()
        report = run.simulate(configure(mode, seed, changes=changes, swarm=seed % 4 == 1, moves=seed == 3))
        assert report.failure is None, f"seed {seed}"
        unreached = {name for name in unreached if not report.marks[name]}
        if seed >= 7 and not unreached:
            break
    assert not unreached


def test_random_runs_pass_with_outcomes_that_are_not_kept():
    """Appends make values long enough for R19. Only Paxos mode limits a table's bytes."""
    changes = ("workload=append", "keys=2", "operations=60", "retryable=1", "results=512", "tiny_limits=true")
    unreached = branch_counts("results")
    for seed in range(RUNS_MAX):
        configuration = configure("paxos", seed, changes=changes)
        if unreached and configuration.capacity.retention.table_bytes < 1000:
            assert run.simulate(configuration).failure is None, f"seed {seed}"
            unreached = {name: count for name, count in unreached.items() if branch_counts("results")[name] == count}
    assert not unreached


def test_a_single_replica_may_repeat_an_accept_under_the_next_step():
    simulations = run.Simulations("paxos", None, 30, swarm=True, replicas=3, transactions=True)
    assert simulations.simulate(518).failure is None


def test_a_share_of_the_seeds_has_transactions_and_the_others_are_unchanged(monkeypatch):
    monkeypatch.setattr(run, "_BLANKS_SHARE", 0)  # Like damage, they are drawn only for the default mix.
    mixed, plain = run.Simulations("paxos", None, 300), run.Simulations("paxos", None, 300, transactions=False)
    changed = [seed for seed in range(50) if replace(mixed.configuration(seed), damage=0) != plain.configuration(seed)]
    assert 0 < len(changed) < 25
    assert all(mixed.configuration(seed).transactions for seed in changed)


@pytest.mark.parametrize("mode", MODES)
def test_a_trace_repeats_exactly_and_becomes_a_film(mode):
    traces = [[], []]
    for lines in traces:
        assert run.simulate(configure(mode, 0), Trace(lines.append)).failure is None
    assert traces[0] == traces[1]
    events = list(reading.parse((line + "\n" for line in traces[0]), "a simulation"))
    assert any(event["e"] == "call" and event["kind"] == "transaction" for event in events)
    assert {"Probe", "ProbeReply"} <= {each["kind"] for event in events for each in event.get("messages", ())}
    make_reel(events)


@pytest.mark.interpreted
def test_a_failure_names_its_seed_its_anomaly_and_a_replay_command():
    [mutant] = [each for each in transaction_mutants.RAFT if each.name == "read ignores the decision"]
    command = "simulate --mode raft --transactions --nodes 3 --change workload=append --change expiring=0 --jobs 1"
    with planted(mutant):
        for seed in range(RUNS_MAX):
            done = CliRunner().invoke(main, [*command.split(), "--seeds", str(seed), "--no-shrink", "--json"])
            if done.exit_code:
                break
        [failure] = json.loads(done.stdout)["failures"]
        again = CliRunner().invoke(main, [*failure["replay"].split()[1:], "--no-shrink"])
    assert "NOT strictly serializable: G-single" in failure["message"]
    assert f"seed {seed}: illegal: {failure['message']}" in again.stdout


def test_an_undecided_history_fails_the_run(monkeypatch):
    monkeypatch.setattr(transaction_history, "_BUDGET", 1)
    configuration = run.change(configure("raft", 0), ["workload=mixed", "operations=5", "nodes=1", "faults="])
    assert run.simulate(configuration).failure.kind == "undecided"


def test_an_undecided_run_is_not_shrunk(monkeypatch):
    monkeypatch.setattr(transaction_history, "_BUDGET", 1)
    arguments = "simulate --mode raft --transactions --seeds 0 --jobs 1 --ops 5 --change workload=mixed --json"
    [failure] = json.loads(CliRunner().invoke(main, arguments.split()).stdout)["failures"]
    assert (failure["kind"], failure["smaller"]) == ("undecided", None)


# Scripted histories.


def call(start, finish, *steps):
    """Return a transaction of (action, value, version) steps. Without a finish time it is unanswered."""
    made = RecordedCall(
        int(start), 1, transaction_calls.encode(transaction.Request([step[0] for step in steps])), start
    )
    if finish is not None:
        made.finish, made.outcome, made.status = finish, OK, operations.OK
        made.value = transaction.encode(Answer([Result(operations.OK, *step[1:]) for step in steps]))
    return made


def put(key, value, version):
    return Action(PUT, key, value), None, version


def get(key, value=None, version=0):
    return Action(GET, key), value, version


def violation(*calls):
    found = transaction_history.judge(calls, [b"a", b"b"])
    assert found is None or found.kind != "undecided"
    return found and found.message


@pytest.mark.parametrize("finish", [9, None])
def test_half_a_transaction_is_a_violation_although_each_key_is_linearizable(finish):
    both = call(0, finish, put(b"a", b"1", 5), put(b"b", b"2", 6))
    first = call(1, 2, get(b"a", b"1", 5))
    assert not violation(both, first, call(3, 4, get(b"b", b"2", 6)))
    assert "NOT strictly serializable" in violation(both, first, call(3, 4, get(b"b")))


def test_write_skew_is_a_violation():
    assert violation(call(0, 9, get(b"a"), put(b"b", b"1", 1)), call(1, 9, get(b"b"), put(b"a", b"2", 1)))


@pytest.mark.parametrize(("version", "is_valid"), [(6, True), (5, False), (4, False)])
def test_versions_must_rise_even_across_a_delete(version, is_valid):
    delete = (Action(DELETE, b"a"), None, 0)
    calls = call(0, 1, put(b"a", b"1", 5)), call(2, 3, delete), call(4, 5, put(b"a", b"2", version))
    assert (not violation(*calls)) == is_valid
    appends = call(0, 1, (Action(APPEND, b"a", b"1;"), 2, 5)), call(2, 3, (Action(APPEND, b"a", b"2;"), 4, version))
    assert (not violation(*appends)) == is_valid


def test_an_expired_value_must_not_return():
    write = call(0, 1, (Action(PUT, b"a", b"1", lifetime_ms=5), None, 5, 1000))
    present = (Action(GET, b"a"), b"1", 5, 1000)
    assert not violation(write, call(2, 3, present), call(4, 5, get(b"a")))
    assert violation(write, call(2, 3, get(b"a")), call(4, 5, present))


def test_a_value_with_a_lifetime_must_be_reported_as_expiring():
    write = call(0, 1, (Action(PUT, b"a", b"1", lifetime_ms=5), None, 5, 1000))
    assert not violation(write, call(2, 3, (Action(INCR, b"a", 1), 2, 6, 1000)), call(4, 5, get(b"a")))
    assert violation(write, call(2, 3, (Action(INCR, b"a", 1), 2, 6)))


@pytest.mark.parametrize(("value", "is_valid"), [(b"1", True), (b"8", True), (b"15", False), (b"7", False)])
def test_an_unanswered_increment_takes_effect_at_most_once(value, is_valid):
    first, lost = call(0, 1, (Action(INCR, b"a", 1), 1, 5)), call(2, None, (Action(INCR, b"a", 7),))
    assert (not violation(first, lost, call(3, 4, get(b"a", value, 5 if value == b"1" else 6)))) == is_valid


@pytest.mark.parametrize(
    ("value", "status", "is_valid"),
    [
        (b"v1", operations.NOT_AN_INTEGER, True),
        (b"1000", operations.NOT_AN_INTEGER, False),
        (b"v1", operations.CONDITION_FAILED, False),
    ],
)
def test_an_increment_is_refused_only_for_a_value_that_is_no_integer(value, status, is_valid):
    refused = RecordedCall(1, 1, (INCR, b"a", 1, None), 2, 3, OK, status, value, 5)
    assert (not violation(call(0, 1, put(b"a", value, 5)), refused)) == is_valid


def test_a_pipeline_must_keep_its_order_even_if_a_write_is_unanswered():
    first = RecordedCall(1, 1, (PUT, b"a", b"v1", None), 0, pipeline=1)
    second = RecordedCall(2, 1, (PUT, b"a", b"v2", None), 0, 1, OK, operations.OK, version=5, pipeline=1)
    assert not violation(first, second, call(2, 3, get(b"a", b"v2", 5)))
    assert "(X20)" in violation(first, second, call(2, 3, get(b"a", b"v1", 6)))


def test_a_replica_with_an_abandoned_promise_may_lag_without_anti_entropy():
    configuration = run.Simulations("paxos", None, 30, moves=True, replicas=3, transactions=True).configuration(2756)
    assert not configuration.sweeps
    assert run.simulate(configuration).failure is None
