"""Leader election (dissertation, sections 3.4, 3.10, 4.2.3 and 9.6).

At most one leader is elected per term (L1). Each node votes once per term, and a vote counts only once it is durable,
including the candidate's own.

A pre-vote precedes each election. Nodes in contact with a leader refuse it, so a node returning from a partition does
not disrupt the cluster.
"""

from collections.abc import Callable
from typing import Final

from paxoskv.core.cluster.quorum import is_quorum
from paxoskv.raft.context import Context
from paxoskv.raft.log import Log
from paxoskv.raft.messages import Campaign, HardState, Vote, VoteRequest

FOLLOWER: Final = "follower"
PRE_CANDIDATE: Final = "pre-candidate"
CANDIDATE: Final = "candidate"
LEADER: Final = "leader"
# In minimum election timeouts. Allows for at least two pre-votes.
_ISOLATION_TIMEOUTS: Final = 4


class Election:
    """One node's term, vote, role and election timer."""

    def __init__(self, context: Context, log: Log, on_change: Callable[[], None]) -> None:
        """`on_change` is called after every change of role, term or leader."""
        self._context = context
        self._log = log
        self._on_change = on_change
        self.term = 0
        self.vote = 0
        self.role = FOLLOWER
        self.leader = 0
        """Leader of the current term, or 0 if unknown."""
        self.may_campaign = True
        self.joining = False
        """A replacement node may lack committed entries, so it does not vote until it has caught up."""
        self.honors_leases = False
        """Whether contact with a leader is a promise not to vote for one election timeout. Lease reads rely on it."""
        self.heard_at = float("-inf")
        """Time of the last contact with a leader."""
        self._timeout_at = float("-inf")
        self._pre_candidate_since = float("-inf")
        self._pause_grace_used = False
        """Whether the current timeout has already been extended for a process pause."""
        self._voters: set[int] = set()
        self._changed = False
        self._journaled = 0
        self._durable = 0
        self._held: list[tuple[int, Vote]] = []
        self.counters = dict.fromkeys(("trials", "elections", "elections_won", "votes_granted", "votes_refused"), 0)

    # Durability.

    def restore(self, state: HardState) -> None:
        """Restore the term and vote from the journal or a checkpoint. States may arrive out of order."""
        if state.term > self.term or (state.term == self.term and state.vote):
            self.term, self.vote = state.term, state.vote

    def take_state(self, sequence: int) -> HardState | None:
        """Return the term and vote to journal under `sequence`, or None if they are unchanged."""
        if not self._changed:
            return None
        self._changed = False
        self._journaled = sequence
        return HardState(self.term, self.vote)

    @property
    def is_durable(self) -> bool:
        """Whether the current term and vote are on disk."""
        return not self._changed and self._journaled <= self._durable

    def committed(self, sequence: int) -> None:
        """Release the votes that waited for the journal to become durable up to `sequence`."""
        self._durable = sequence
        if not self.is_durable:
            return
        held, self._held = self._held, []
        for peer, vote in held:
            # Drop votes of past terms: this node may have voted again since.
            if vote.term == self.term:
                self._context.send(peer, vote)
        if self.role == CANDIDATE:
            self._count(self._context.node)

    def peer_restarted(self, peer: int) -> None:
        """Discard unsent votes requested by the peer's previous incarnation."""
        self._held = [held for held in self._held if held[0] != peer]

    # Roles.

    def _become(self, role: str, term: int, leader: int) -> None:
        if term != self.term:
            assert term > self.term, "terms never decrease"
            self.term, self.vote = term, 0
            self._changed = True
        elif (role, leader) == (self.role, self.leader):
            return
        self.role, self.leader = role, leader
        self._on_change()

    def become_follower(self, term: int, leader: int) -> None:
        """Become a follower in `term`. `leader` is 0 if unknown."""
        assert leader != self._context.node
        if self.role != FOLLOWER:
            self.reset_timeout()
        self._become(FOLLOWER, term, leader)

    def record_contact(self, leader: int) -> None:
        """Record a message from the current term's leader."""
        assert self.role != LEADER, "(L1)"
        if leader in self._context.up or self.honors_leases:
            # A message delivered after the connection broke does not show that the leader is alive.
            self.heard_at = self._context.now
            self.reset_timeout()
        if self.leader != leader:
            assert not self.leader, "(L1)"
            self.become_follower(self.term, leader)
        elif self.role != FOLLOWER:
            self.become_follower(self.term, leader)

    def reset_timeout(self) -> None:
        """Restart the randomized election timeout."""
        context = self._context
        election_s = context.timing.election_s
        self._timeout_at = context.now + context.rng.uniform(election_s, 2 * election_s)
        self._pause_grace_used = False

    def leader_lost(self) -> None:
        """Handle a broken connection to the leader, or its notice that it stepped down.

        The leader has probably crashed, so shorten the timeout. If it is alive, the other nodes refuse the pre-vote.
        """
        context = self._context
        if not self.honors_leases:
            self.heard_at = float("-inf")
            pause = context.rng.uniform(0, context.timing.election_s / 4)
            self._timeout_at = min(self._timeout_at, context.now + pause)
        self.become_follower(self.term, 0)

    @property
    def _hears_leader(self) -> bool:
        """Whether a leader is presumed alive. With leases, assume that there was contact just before startup."""
        context = self._context
        heard_at = max(self.heard_at, context.began_at) if self.honors_leases else self.heard_at
        return self.role == LEADER or context.now < heard_at + context.timing.election_s

    @property
    def is_isolated(self) -> bool:
        """Whether repeated pre-votes have failed, as when the other nodes follow a leader that this node cannot reach.
        Slow disks cannot cause this, because pre-votes are not journaled."""
        context = self._context
        return (
            self.role == PRE_CANDIDATE
            and context.now > self._pre_candidate_since + _ISOLATION_TIMEOUTS * context.timing.election_s
        )

    @property
    def _is_eligible(self) -> bool:
        return self.may_campaign and self._context.is_electable and not self.joining

    def _start_pre_vote(self) -> None:
        self.reset_timeout()
        if not self._is_eligible or (self.honors_leases and self._hears_leader):
            return
        if self._context.voters.nodes == (self._context.node,):
            self._campaign(by_transfer=False)
            return
        self.counters["trials"] += 1
        if self.role != PRE_CANDIDATE:
            self._pre_candidate_since = self._context.now
        self._become(PRE_CANDIDATE, self.term, 0)
        self._voters = {self._context.node}
        self._ask(self.term + 1, is_pre_vote=True, by_transfer=False)
        self._count(self._context.node)  # A single node that is growing to two is a quorum by itself.

    def _campaign(self, by_transfer: bool) -> None:
        self.counters["elections"] += 1
        self.reset_timeout()
        self._voters = set()
        self._become(CANDIDATE, self.term + 1, 0)
        self.vote = self._context.node
        self._ask(self.term, is_pre_vote=False, by_transfer=by_transfer)

    def _ask(self, term: int, is_pre_vote: bool, by_transfer: bool) -> None:
        log = self._log
        for peer in self._context.peers:
            self._context.send(peer, VoteRequest(term, log.last_index, log.last_term, is_pre_vote, by_transfer))

    def _count(self, voter: int) -> None:
        self._voters.add(voter)
        # The candidate's own vote must be durable. Otherwise it could crash, win the same term again and create a
        # second entry with the same index and term.
        if not is_quorum(self._context.voters, self._voters) or self._context.node not in self._voters:
            return
        if self.role == PRE_CANDIDATE:
            self._campaign(by_transfer=False)
        else:
            self.counters["elections_won"] += 1
            self._become(LEADER, self.term, self._context.node)

    # Peer messages.

    def on_vote_request(self, sender: int, message: VoteRequest) -> None:
        context = self._context
        log = self._log
        if self.joining:
            return
        if self._hears_leader and not message.by_transfer:
            # Do not adopt the candidate's term either, since that would depose the leader (4.2.3).
            context.send(sender, Vote(self.term, False, message.is_pre_vote))
            return
        up_to_date = (message.last_term, message.last_index) >= (log.last_term, log.last_index)
        if message.is_pre_vote:
            granted = message.term > self.term and up_to_date
            context.send(sender, Vote(message.term if granted else self.term, granted, True))
            return
        if message.term > self.term:
            self.become_follower(message.term, 0)
        granted = message.term == self.term and self.vote in (0, sender) and up_to_date
        if not granted:
            self.counters["votes_refused"] += 1
            context.send(sender, Vote(self.term, False, False))
            return
        self.counters["votes_granted"] += 1
        self.reset_timeout()
        if self.vote != sender:
            self.vote = sender
            self._changed = True
        if self.is_durable:
            context.send(sender, Vote(self.term, True, False))
        else:
            self._held.append((sender, Vote(self.term, True, False)))

    def on_vote(self, sender: int, message: Vote) -> None:
        if message.is_pre_vote and message.granted:
            if self.role == PRE_CANDIDATE and message.term == self.term + 1:
                self._count(sender)
        elif message.term > self.term:
            self.become_follower(message.term, 0)
        elif message.granted and self.role == CANDIDATE and message.term == self.term:
            self._count(sender)

    def on_campaign(self, sender: int, message: Campaign) -> None:
        """Start an election immediately because the leader is transferring leadership to this node."""
        if message.term == self.term and self.role == FOLLOWER and self._is_eligible:
            self._campaign(by_transfer=True)

    # Timers.

    def tick(self) -> None:
        """Start a pre-vote if the election timeout has expired."""
        if self.role == LEADER:
            return
        context = self._context
        if (context.resumed_at == context.now and not self._pause_grace_used) or self._timeout_at == float("-inf"):
            # After a process pause, heartbeats may be waiting unread. Extend the timeout only once, or a starved
            # process would never campaign.
            self._pause_grace_used = True
            timing = context.timing
            pause = context.rng.uniform(timing.heartbeat_s, timing.heartbeat_s + timing.election_s / 2)
            self._timeout_at = max(self._timeout_at, context.now + pause)
        if self._timeout_at <= context.now:
            self._start_pre_vote()

    def deadline(self) -> float:
        """Time at which `tick` next needs to run."""
        return float("inf") if self.role == LEADER else self._timeout_at
