"""The acceptor's voting rules (protocol.md section 2)."""

import itertools

from hypothesis import given
from hypothesis import strategies as st

from paxoskv.paxos import ballot as ballots
from paxoskv.paxos import register
from paxoskv.paxos.acceptor import Acceptor
from paxoskv.paxos.records import Records
from paxoskv.paxos.register import Register

KEY = b"k"


def acceptor() -> Acceptor:
    records = Records(1 << 20)
    records.complete = True
    records.get(KEY)
    return Acceptor(records)


def value(text: bytes) -> bytes:
    made = Register()
    made.value = text
    return register.encode(made)


def version(round_: int, node: int, step: int) -> int:
    return ballots.make_ballot(round_, node) << ballots.STEP_BITS | step


def test_a_ballot_is_promised_once() -> None:
    """A restarted proposer could otherwise reuse a ballot (B9)."""
    voter = acceptor()
    ballot = ballots.make_ballot(3, 1)
    assert voter.prepare([KEY], [ballot], [0])[2] == {}
    [refusal] = voter.prepare([KEY], [ballot], [0]).refusals.values()
    assert refusal.promised == ballot
    assert voter.prepare([KEY], [ballots.make_ballot(2, 9)], [0])[2]
    assert voter.prepare([KEY], [ballots.make_ballot(3, 2)], [0])[2] == {}


def test_an_accept_below_the_promise_is_refused_and_one_at_it_is_not() -> None:
    voter = acceptor()
    voter.prepare([KEY], [ballots.make_ballot(3, 1)], [0])
    [refusal] = voter.accept([KEY], [version(2, 2, 1)], [value(b"old")])[0].values()
    assert refusal.promised == ballots.make_ballot(3, 1)
    assert voter.accept([KEY], [version(3, 1, 1)], [value(b"new")])[0] == {}


def test_an_earlier_step_of_the_same_ballot_changes_nothing_and_waits_for_the_later_ones_commit() -> None:
    voter = acceptor()
    _, first = voter.accept([KEY], [version(1, 1, 2)], [value(b"second")])
    voter.store.end_iteration()
    refusals, wait = voter.accept([KEY], [version(1, 1, 1)], [value(b"first")])
    assert refusals == {}
    assert wait == first, "the later step may not be durable yet (B10)"
    assert voter.records.resident[KEY].register == value(b"second")


def test_only_steps_accepted_before_a_higher_promise_are_still_acknowledged() -> None:
    """With slow disks the owner retransmits, and must not abandon a step that is about to be chosen."""
    voter = acceptor()
    voter.accept([KEY], [version(2, 1, 2)], [value(b"second")])
    voter.prepare([KEY], [ballots.make_ballot(3, 2)], [0])
    for step, text in ((1, b"first"), (2, b"second")):
        assert voter.accept([KEY], [version(2, 1, step)], [value(text)]) == ({}, voter.store.sequence)
    assert voter.accept([KEY], [version(2, 1, 3)], [value(b"third")])[0]
    assert voter.accept([KEY], [version(1, 3, 1)], [value(b"older")])[0]
    assert voter.accept([KEY], [version(2, 1, 1)], [value(b"anew")], begin=True)[0], (
        "the proposer has forgotten that it used this ballot"
    )
    assert voter.records.resident[KEY].register == value(b"second")


def test_a_repeated_prepare_is_answered_once_the_promise_is_durable() -> None:
    """The proposer can then conclude that a missing promise was lost."""
    voter = acceptor()
    ballot = ballots.make_ballot(3, 1)
    _, _, _, first = voter.prepare([KEY], [ballot], [0])
    voter.store.end_iteration()
    _, _, refusals, wait = voter.prepare([KEY], [ballot], [0])
    [refusal] = refusals.values()
    assert (refusal.promised, wait) == (ballot, first)
    assert voter.prepare([KEY], [ballots.make_ballot(2, 1)], [0])[3] == 0, (
        "a lower ballot is refused without waiting for a commit"
    )


def test_a_version_carries_one_register() -> None:
    voter = acceptor()
    voter.accept([KEY], [version(1, 1, 1)], [value(b"one")])
    [refusal] = voter.accept([KEY], [version(1, 1, 1)], [value(b"another")])[0].values()
    assert (refusal.key, voter.conflicts, voter.records.resident[KEY].register) == (KEY, 1, value(b"one"))


def test_reads_return_durable_state() -> None:
    voter = acceptor()
    seen = []
    for step in (1, 2, 3):
        voter.accept([KEY], [version(1, 1, step)], [value(b"%d" % step)])
        voter.store.end_iteration()
    for durable in (0, 1, 2, 3):
        voter.store.committed(durable)
        [found], _ = voter.store.read([KEY])
        seen.append(found)
    assert seen == [0, version(1, 1, 1), version(1, 1, 2), version(1, 1, 3)]


def test_a_promise_omits_a_register_that_the_proposer_has() -> None:
    voter = acceptor()
    voter.accept([KEY], [version(1, 1, 1)], [value(b"x")])
    _, [lacking], _, _ = voter.prepare([KEY], [ballots.make_ballot(2, 2)], [0])
    _, [having], _, _ = voter.prepare([KEY], [ballots.make_ballot(3, 2)], [version(1, 1, 1)])
    assert (lacking, having) == (value(b"x"), None)


def test_a_hot_key_keeps_history_only_back_to_its_durable_state() -> None:
    voter = acceptor()
    for step in range(1, 101):
        voter.accept([KEY], [version(1, 1, step)], [value(b"%d" % step)])
        voter.store.end_iteration()
        if step > 3:
            voter.store.committed(voter.store.sequence - 4)
            assert voter.store.read([KEY]) == ([version(1, 1, step - 3)], [value(b"%d" % (step - 3))])
    depth, state = 0, voter.records.resident[KEY].prior
    while state is not None:
        depth, state = depth + 1, state[3]
    assert depth == 3
    voter.store.committed(voter.store.sequence - 1)
    assert voter.records.resident[KEY].prior is None


commands = st.lists(
    st.tuples(st.booleans(), st.integers(1, 4), st.integers(1, 3), st.integers(1, 3), st.booleans()), max_size=40
)


@given(commands)
def test_promises_never_decrease_and_replay_gives_the_same_record(
    script: list[tuple[bool, int, int, int, bool]],
) -> None:
    """Checks A1, A2, and that replay over a later record changes nothing."""
    voter = acceptor()
    journal = []
    promised = 0
    for is_prepare, round_, node, step, ends in script:
        ballot = ballots.make_ballot(round_, node)
        if is_prepare:
            message = ([KEY], [ballot], [0], [], [], [])
        else:
            message = (
                [],
                [],
                [],
                [KEY],
                [ballot << ballots.STEP_BITS | step],
                [value(b"%d.%d.%d" % (round_, node, step))],
            )
        journal.append(message)
        voter.prepare(*message[:3])
        voter.accept(*message[3:])
        record = voter.records.resident[KEY]
        assert record.promised >= promised
        assert ballots.ballot_of(record.accepted) <= record.promised
        promised = record.promised
        if ends:
            voter.store.end_iteration()
    record = voter.records.resident[KEY]
    final = (record.promised, record.accepted, record.register)
    replayed = acceptor()
    for message in journal * 2:
        replayed.prepare(*message[:3])
        replayed.accept(*message[3:])
    again = replayed.records.resident[KEY]
    assert (again.promised, again.accepted, again.register) == final


def test_reads_and_repeated_prepares_respect_durability_in_any_interleaving() -> None:
    """A promise neither creates nor removes a prior state."""
    for schedule in itertools.product(("promise", "accept", "turn", "commit", "checkpoint"), repeat=6):
        records = Records(1 << 20)
        records.admit(b"k", None)
        voter = Acceptor(records)
        accepted_after = [0]
        promised = accepted = promised_in = 0
        for step, event in enumerate(schedule, 1):
            if event == "promise":
                promised, promised_in = promised + 1, voter.store.sequence
                voter.prepare([b"k"], [promised], [0])
            elif event == "accept":
                promised = promised or 1
                accepted = promised << 20 | step
                voter.accept([b"k"], [accepted], [bytes(26)])
            elif event == "turn":
                accepted_after.append(accepted)
                voter.store.end_iteration()
            elif event == "commit":
                voter.store.committed(min(voter.store.durable + 1, voter.store.sequence - 1))
            else:
                records.begin_checkpoint()
                records.checkpoint_slice(1)
            assert voter.store.read([b"k"])[0] == [accepted_after[voter.store.durable]], schedule
            assert voter.prepare([b"k"], [promised], [0])[3] >= promised_in, schedule
