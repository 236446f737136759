"""The simulator checks the engine against the reference: the check runs, passes, and catches broken rules by itself."""

from collections import Counter

import pytest
from harness import mutants
from harness.moves import KEY, MovingCluster
from harness.mutants import Mutant, planted

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.placement import Placement
from paxoskv.core.operations import DELETE, PUT, Operation
from paxoskv.core.retry import WriteIds
from paxoskv.paxos import register
from paxoskv.paxos.ballot import ballot_of, make_ballot
from paxoskv.paxos.messages import GcRequest, Proposals, TakeOver
from paxoskv.paxos.reference import NO_BALLOT, NO_VOTE, Applied, Ballot, Register, Version
from paxoskv.sim.engine import paxos, run
from paxoskv.sim.engine.configuration import Configuration, add_take_overs, draw
from paxoskv.sim.engine.refinement.acceptors import Acceptors
from paxoskv.sim.engine.refinement.check import Refinement
from paxoskv.sim.engine.refinement.exposure import Exposures
from paxoskv.sim.engine.refinement.terms import RefinementError, pack, to_version
from paxoskv.sim.engine.refinement.tree import Promise, Tree
from paxoskv.sim.engine.simulation import Simulation

SEEDS = range(80)
BY_NAME = {
    mutant.name: mutant
    for mutant in (*mutants.PAXOS, *mutants.PAXOS_TAKE_OVER, *mutants.PAXOS_TOMBSTONE_GC, mutants.COPIES_UNCHOSEN)
}


def counts_of(configuration: Configuration) -> Counter[str]:
    report = run.simulate(configuration)
    assert report.failure is None, configuration.seed
    prefix = "reference: "
    return Counter({name.removeprefix(prefix): n for name, n in report.marks.items() if name.startswith(prefix)})


def test_each_write_of_an_uncontended_run_is_checked_on_every_replica():
    changes = ["faults=", "clients=1", "in_flight=1", "reads=0", "loss=0", "workload=counter", "expiring=0"]
    counts = counts_of(run.change(draw(0, nodes=3, operations=50), changes))
    assert counts["proposals checked"] >= counts["chosen values checked"] >= 50
    assert counts["votes checked"] >= 2 * counts["chosen values checked"]
    assert counts["answers checked"] >= 50
    assert counts["promises checked"]
    assert not [name for name in counts if name.startswith("exempt")]


def test_runs_with_moves_reach_every_extension_and_few_exemptions():
    extensions = ("take-overs checked", "tombstones collected", "votes copied", "records purged")
    simulations = run.Simulations("paxos", None, 120, replicas=3, transactions=False)
    counts = Counter()
    for seed in SEEDS:
        counts += counts_of(simulations.configuration(seed))
        if seed >= 5 and all(counts[name] for name in extensions):
            break
    assert all(counts[name] for name in extensions)
    assert counts["exempt: proposals of the map"] < counts["proposals checked"] / 3
    assert counts["exempt: searches cut short"] < counts["proposals checked"] / 100


@pytest.fixture
def only_refinement(monkeypatch: pytest.MonkeyPatch) -> None:
    """Turn off the simulator's invariants. `Simulation` itself does not check linearizability."""
    for invariant in (paxos.JoinInvariants, paxos.RecoveryCheck, paxos.SyncInvariant):
        monkeypatch.setattr(invariant, "check", lambda *_: None)
    monkeypatch.setattr(paxos.RecoveryCheck, "compare", lambda *_: None)
    monkeypatch.setattr(paxos._Watch, "_see", lambda *_: None)


def is_reported(configuration: Configuration, words: str) -> bool:
    simulation = Simulation(configuration)
    simulation.run()
    return words in simulation._mode.specification.violation


@pytest.mark.usefixtures("only_refinement")
@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("promise check skipped on accept", "journals an Accept"),
        ("accepted value ignored", "does not descend from the highest vote"),
        ("no lineage", "no sequence of submitted writes"),
        ("forward answered from an unchosen step", "no chosen step gave it"),
        ("quorum of one", "does not descend from the highest vote"),
        ("first accepted value instead of the highest", "does not descend from the highest vote"),
        ("take-over ignores a later vote", "(P3)"),
        ("everything revealed before its commit", "the reference has not durably made"),
        ("equal ballot promised", "journals a Prepare"),
        ("tombstones leave no floor", "the reference has not durably"),
        ("reads see uncommitted votes", "the reference has not durably cast"),
        ("promise not persisted", "has lost a durable promise"),
        ("take-over without a reservation", "(P5)"),
        ("combined operations share a version", "no sequence of submitted writes"),
        ("in-doubt operations resolved from promises", "no chosen step gave it"),
        ("read without finishing the write it saw", "stale or not chosen"),
    ],
)
def test_the_refinement_check_alone_catches_a_broken_rule(name: str, words: str):
    with planted(BY_NAME[name]):
        assert any(is_reported(draw(seed, operations=60), words) for seed in SEEDS)


@pytest.mark.usefixtures("only_refinement")
def test_the_refinement_check_alone_catches_a_move_that_copies_an_unchosen_vote():
    simulations = run.Simulations("paxos", None, 120, moves=True, transactions=False)
    with planted(mutants.COPIES_UNCHOSEN):
        assert any(is_reported(simulations.configuration(seed), "from a minority") for seed in SEEDS)


ACCEPTOR = "paxoskv.paxos.acceptor:Acceptor."
COLLECTION_MUTANTS = {
    BY_NAME["tombstone dropped after only a majority confirms"]: "without the confirmation of node",
    Mutant("confirmed before its commit", "D1", ACCEPTOR + "_is_collectable", "<= self.store.durable", ">= 0"): (
        "confirms the tombstone"
    ),
    Mutant("confirmed without a floor", "F2", ACCEPTOR + "lacking", "durable) < version", "durable) < 0"): (
        "confirms the tombstone"
    ),
    mutants.RENEWS_EVERY_EXPOSURE: "(P7)",
}


@pytest.mark.interpreted
@pytest.mark.usefixtures("only_refinement")
@pytest.mark.parametrize("mutant", COLLECTION_MUTANTS, ids=str)
def test_the_refinement_check_alone_catches_a_broken_rule_of_collection(mutant: Mutant):
    def configure(seed: int) -> Configuration:
        return add_take_overs(draw(seed, nodes=3, operations=120))

    with planted(mutant):
        assert any(is_reported(configure(seed), COLLECTION_MUTANTS[mutant]) for seed in SEEDS)


def test_only_the_origin_may_apply_a_write_that_it_has_pinned_below_the_horizon():
    exposures, write, first, horizon = Exposures(), Operation(PUT, KEY, b""), Ballot(1, 1), Ballot(5, 2)
    exposures.submit(1, write)
    write.number, write.exposed = 7, make_ballot(9, 1)  # The engine's own note does not count.
    exposures.record_take_over(first, Register(None, {1: Applied(7, Version(first, 1))}), epoch=0)
    assert exposures.applicable(1, NO_BALLOT, proposer=2, epoch=0) == [write]
    assert exposures.applicable(1, horizon, proposer=1, epoch=0) == [write]
    assert not exposures.applicable(1, horizon, proposer=2, epoch=0)
    assert not exposures.applicable(1, horizon, proposer=1, epoch=1)
    exposures.unpin(1, write)
    assert not exposures.applicable(1, horizon, proposer=1, epoch=0)


def test_a_violation_that_no_client_sees_fails_the_run():
    with planted(BY_NAME["acceptance acknowledged before its commit"]):
        failure = run.simulate(run.change(draw(0, nodes=3, operations=20), ["faults="])).failure
    assert failure is not None
    assert failure.kind == "refinement"


class RefinedCluster(MovingCluster):
    """A scripted cluster with the refinement check, for schedules that random seeds seldom reach."""

    def __init__(self):
        self.refinement = Refinement()
        for node in (1, 2, 3):
            self.refinement.started(node, ClusterMap.of((1, 2, 3)), lambda _: (0, 0, b""), 0)
        super().__init__(take_over=True)

    def submit(self, number, operation):
        self.refinement.submitted(number, operation)
        super().submit(number, operation)

    def end_iteration(self, number):
        self.watch = self
        super().end_iteration(number)

    def check_iteration(self, number, effects):
        engine = self.engine(number)
        self.refinement.check_iteration(number, effects, engine.acceptor.store.sequence, engine.durability.entries)

    def commit(self, number):
        for sequence, _ in self.nodes[number].disk.queued[:1]:
            self.refinement.committed(number, sequence)
        return super().commit(number)

    def committed(self, number, messages):
        pass


def take_over_at_a_voter_that_has_collected(clause: str) -> str:
    """Node 2 takes a key over at node 3, which has no vote and has dropped another key. Returns the violation."""
    cluster = RefinedCluster()
    cluster.put((2, 1), b"", KEY if clause == "base" else b"warm")
    cluster.put((2, 1, 3), b"", b"other")
    delete = Operation(DELETE, b"other", deadline=cluster.now + 5, retry=WriteIds(1).issue(1))
    cluster.submit(1, delete)
    cluster.engine(2).handoff.map_changed()
    cluster.engine(2).proposer.rounds.clear()
    cluster.run_among(seconds=0.005)
    tombstone = cluster.record(3, b"other").accepted
    cluster.refinement._trees[b"other"].confirmations[to_version(tombstone), 0].update((1, 2, 3))
    drop = cluster.refinement._collections[1, 3, 0] = GcRequest(0, True, (b"other",), (tombstone,))
    cluster.engine(3).receive(1, [drop], cluster.now)
    cluster.end_iteration(3)
    cluster.commit(3)
    sender = 1 if clause == "base" else 2
    acceptor = cluster.engine(3).acceptor
    known = {"base": (tombstone, acceptor.time_floor), "floor": (0, acceptor.time_floor), "time floor": (tombstone, 0)}
    cluster.engine(sender).proposer.take_overs.note_floors(*known[clause])
    cluster.engine(sender).context.note_floor(ballot_of(tombstone))  # The take-over itself is above the floor.
    cluster.submit(sender, Operation(PUT, KEY, b"", deadline=cluster.now + 5))
    [request] = cluster.of(sender, 3, TakeOver)
    cluster.deliver(request)
    return cluster.refinement.violation


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("clause", "condition"),
    [
        ("base", "self.floor > base"),
        ("floor", "self.floor > request.floor"),
        ("time floor", "self.time_floor > request.time_floor"),
    ],
)
def test_an_engine_without_a_clause_of_p6_does_not_refine_the_reference(clause: str, condition: str):
    assert take_over_at_a_voter_that_has_collected(clause) == ""
    with planted(Mutant(clause, "P6", "paxoskv.paxos.acceptor:Acceptor._refuse_take_overs", condition, "False")):
        assert "(P6)" in take_over_at_a_voter_that_has_collected(clause)


def test_values_chosen_on_two_branches_are_reported():
    """The other checks imply this one, so only acceptors that break their promises can reach it."""
    tree = Tree(b"key", {0: Placement(ClusterMap.of((1, 2, 3)))}, Counter())

    def choose(ballot: Ballot) -> None:
        tree.promises[ballot, 0] = dict.fromkeys((1, 2), Promise(NO_VOTE, NO_VOTE.version, 0))
        packed, encoded = pack(Version(ballot, 1)), register.beginning(0)
        tree.propose(ballot.node, 0, packed, encoded)
        for node in (1, 2):
            tree.record_vote(node, 0, tree.vote_for(packed, encoded))

    choose(Ballot(1, 1))
    with pytest.raises(RefinementError, match=r"1\.1/1 and 2\.2/1 are chosen on two branches"):
        choose(Ballot(2, 2))


def test_a_ballot_that_is_not_above_its_horizon_is_reported():
    tree, ballot = Tree(b"key", {0: Placement(ClusterMap.of((1, 2, 3)))}, Counter()), Ballot(1, 1)
    tree.promises[ballot, 0] = dict.fromkeys((1, 2), Promise(NO_VOTE, Version(ballot, 7), 0))
    with pytest.raises(RefinementError, match="not above its horizon"):
        tree.propose(1, 0, pack(Version(ballot, 1)), register.beginning(pack(Version(ballot, 7))))


def test_a_restart_does_not_legitimise_a_refused_vote():
    tree = Tree(b"key", {0: Placement(ClusterMap.of((1, 2, 3)))}, Counter())
    tree.promises[Ballot(1, 1), 0] = dict.fromkeys((1, 3), Promise(NO_VOTE, NO_VOTE.version, 0))
    packed, encoded = pack(Version(Ballot(1, 1), 1)), register.beginning(0)
    tree.propose(1, 0, packed, encoded)
    acceptors, higher = Acceptors(2, 0, lambda _: tree, Counter()), make_ballot(2, 2)
    acceptors.apply(1, [Proposals(1, (b"key",), (higher,), (0,), (), (), ())])
    with pytest.raises(RefinementError, match="which the reference refuses"):
        acceptors.apply(1, [Proposals(1, (), (), (), (b"key",), (packed,), (encoded,))])
    acceptors.commit(1)
    acceptors.restart([tree], lambda _: (higher, 0, b""), NO_BALLOT)
    with pytest.raises(RefinementError, match="that it did not have"):
        acceptors.restart([tree], lambda _: (higher, packed, encoded), NO_BALLOT)


def test_the_only_replica_may_journal_a_step_after_a_later_one() -> None:
    counts, ballot = Counter(), Ballot(1, 1)
    tree = Tree(b"key", {0: Placement(ClusterMap.of((1,)))}, counts)
    acceptors = Acceptors(1, 0, lambda _: tree, counts)
    acceptors.apply(1, [Proposals(1, (b"key",), (make_ballot(1, 1),), (0,), (), (), ())])
    acceptors.commit(1)
    for sequence, step in enumerate((2, 1), 2):
        accept = (b"key",), (pack(Version(ballot, step)),), (register.beginning(0),)
        acceptors.apply(sequence, [Proposals(sequence, (), (), (), *accept)])
    assert counts["exempt: overtaken steps"] == 1
    assert acceptors._acceptor_of(b"key").vote.version == Version(ballot, 2)
