"""The excerpts and diagrams of docs/how-it-works.md come from the reference Paxos. REWRITE=1 redraws the diagrams."""

import os
import re
import textwrap
from collections import defaultdict

import pytest
from harness.manual import REPOSITORY, code_blocks, read_page
from harness.sequence_diagram import LABEL_WIDTH, MARGIN, SequenceDiagram

from paxoskv.paxos.reference import NO_VOTE, Accept, Acceptor, Prepare, Proposer, Read, Refusal, TakeOver

PAGE = "docs/how-it-works.md"
NODES = (1, 2, 3)


def show_ballot(ballot):
    return f"{ballot.round}.{ballot.node}"


def show_vote(vote):
    if vote == NO_VOTE:
        return "no vote"
    return f"{show_ballot(vote.version.ballot)}/{vote.version.step} = {vote.register.value}"


def show_message(message):
    match message:
        case Prepare(ballot):
            return f"Prepare {show_ballot(ballot)}"
        case Accept(proposal):
            return f"Accept {show_vote(proposal)}"
        case TakeOver(proposal):
            return f"TakeOver {show_vote(proposal)}"
        case Read():
            return "Read"
        case Refusal(promised):
            return f"refused: promised {show_ballot(promised)}"
    return show_vote(message) if message == NO_VOTE else f"vote {show_vote(message)}"


def acceptor_names(nodes):
    return [f"acceptor {node}" for node in nodes]


class Run:
    """Runs the reference on three nodes and draws what happens. A scenario chooses the calls and deliveries."""

    def __init__(self, takes_over=False):
        self.acceptors = {node: Acceptor() for node in NODES}
        self.proposers = {
            node: Proposer(node, NODES, 0, self.acceptors[node] if takes_over else None) for node in (1, 3)
        }
        self.exchanges, self.requests, self.replies = {}, {}, {}
        self.results = []
        self.proposals = set()
        self.start_diagram(has_second_proposer=takes_over)

    def start_diagram(self, has_second_proposer=True):
        lifelines = {"proposer 1": MARGIN}
        lifelines |= {name: MARGIN + LABEL_WIDTH + 112 * index for index, name in enumerate(acceptor_names(NODES))}
        if has_second_proposer:
            lifelines["proposer 3"] = max(lifelines.values()) + LABEL_WIDTH
        self.diagram = SequenceDiagram(lifelines)
        self.steps = []
        self.draw_acceptors(NODES)

    def draw_acceptors(self, nodes):
        states = {}
        for node in nodes:
            acceptor = self.acceptors[node]
            promise = "no promise" if acceptor == Acceptor() else f"promised {show_ballot(acceptor.promised)}"
            states[f"acceptor {node}"] = [promise, show_vote(acceptor.vote)]
        if states:
            self.diagram.boxes(states)

    def add(self, node, amount):
        def change(value, version):
            total = (value or 0) + amount
            return total, total

        self.begin(node, f"add {amount}", self.proposers[node].write(change))

    def read(self, node):
        self.begin(node, "read", self.proposers[node].read())

    def begin(self, node, label, exchange):
        self.diagram.boxes({f"proposer {node}": [label]})
        self.exchanges[node], self.requests[node], self.replies[node] = exchange, next(exchange), {}
        if isinstance(self.requests[node], TakeOver):
            self.draw_acceptors([node])

    def deliver(self, node, reached=NODES):
        """Deliver the node's request to these acceptors. Its proposer continues once a majority has replied."""
        request, replies, proposer = self.requests[node], self.replies[node], f"proposer {node}"
        if isinstance(request, Accept):
            self.proposals.add(show_vote(request.proposal))
        self.steps.append(show_message(request))
        label = show_message(request) + (" (late)" if replies else "")
        promised_locally = {node} if isinstance(request, TakeOver) else set()
        missed = [other for other in NODES if other not in {*reached, *replies, *promised_locally}]
        self.diagram.request(len(self.steps), proposer, label, acceptor_names(reached), acceptor_names(missed))

        before = {other: vars(self.acceptors[other]).copy() for other in reached}
        senders = defaultdict(list)
        for other in reached:
            replies[other] = self.acceptors[other].receive(request)
            senders[show_message(replies[other])].append(other)
        self.draw_acceptors([other for other in reached if vars(self.acceptors[other]) != before[other]])
        for label, others in senders.items():
            self.diagram.reply(proposer, label, acceptor_names(others))
        if 2 * len({*replies, *promised_locally}) > len(NODES):
            self.resume(node)

    def resume(self, node):
        try:
            self.requests[node], self.replies[node] = self.exchanges[node].send(self.replies[node]), {}
        except StopIteration as done:
            if isinstance(self.requests[node], TakeOver):
                self.draw_acceptors([node])
            self.results.append((node, done.value))
            self.diagram.boxes({f"proposer {node}": [f"returns {done.value}"]})


def write():
    run = Run()
    run.add(1, 1)
    run.deliver(1)
    run.deliver(1)
    run.add(1, 10)
    run.deliver(1, reached=(1, 2))
    return run


def unfinished_write():
    """Continue from `write` with a new diagram, in which an Accept reaches only a minority."""
    run = write()
    run.results.clear()
    run.start_diagram()
    run.add(1, 100)
    run.deliver(1, reached=(1,))
    return run


def preemption(promising=(1, 3)):
    run = unfinished_write()
    run.add(3, 1000)
    run.deliver(3, reached=promising)
    run.deliver(3)
    run.deliver(1, reached=(2, 3))
    run.deliver(1)
    run.deliver(1)
    return run


def read_repair():
    run = unfinished_write()
    run.read(3)
    run.deliver(3, reached=(1, 3))
    run.deliver(3, reached=(1, 3))
    return run


def take_over():
    run = Run(takes_over=True)
    run.add(1, 1)
    run.deliver(1, reached=(2,))
    run.add(3, 10)
    run.deliver(3, reached=(1, 2))
    run.deliver(3)
    run.deliver(3)
    return run


def test_every_excerpt_is_in_the_reference():
    source = read_page("paxoskv/paxos/reference.py")
    excerpts = code_blocks(PAGE, "python")
    assert excerpts
    for excerpt in excerpts:
        assert any("\n" + textwrap.indent(excerpt, " " * indent) in source for indent in (0, 4, 8)), excerpt


@pytest.mark.parametrize(
    ("name", "scenario", "results"),
    [
        ("write", write, [(1, 1), (1, 11)]),
        ("preemption", preemption, [(3, 1111), (1, 111)]),
        ("read-repair", read_repair, [(3, 111)]),
        ("take-over", take_over, [(1, 1), (3, 11)]),
    ],
)
def test_a_diagram_and_its_numbered_steps_show_a_real_run(name, scenario, results):
    run = scenario()
    assert run.results == results
    [(alt_text, section)] = re.findall(rf"!\[([^\]]+)\]\(diagrams/{name}\.svg\)(.*?)^#", read_page(PAGE), re.M | re.S)
    steps = re.findall(r"^(\d+)\. `(.+?)`", section, re.M)
    assert steps == [(str(number), step) for number, step in enumerate(run.steps, 1)]

    path, svg = REPOSITORY / f"docs/diagrams/{name}.svg", run.diagram.svg(alt_text)
    if os.environ.get("REWRITE"):
        path.write_text(svg, encoding="utf-8")
    assert path.read_text(encoding="utf-8") == svg, f"{path.name} is stale; run this test with REWRITE=1"


def test_another_quorum_drops_the_preempted_write_and_its_retry_applies_it():
    run = preemption(promising=(2, 3))
    assert run.results == [(3, 1011), (1, 1111)]
    [tree] = code_blocks(PAGE, "text")
    assert set(re.findall(r"\d\.\d/\d = \d+", tree)) == run.proposals


def test_a_quorum_without_the_unfinished_write_reads_the_older_value_unless_it_was_repaired():
    for run, expected in ((unfinished_write(), 11), (read_repair(), 111)):
        run.read(3)
        run.deliver(3, reached=(2, 3))
        run.deliver(3, reached=(2, 3))
        assert run.results[-1] == (3, expected)
