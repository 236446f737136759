"""Random seeds catch each mutant of the server and the client, so no check of the system simulator is vacuous.

Seeds are tried in order, from 0 or from `FIRST_SEEDS`. Those that lack the fault or the workload that a mutant needs
are skipped.
"""

import asyncio
import contextlib
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest
from harness.mutants import MethodMutant, Mutant, planted

from paxoskv.client.locks.acquisition import Acquisition
from paxoskv.client.nodes.connection import UNSENT
from paxoskv.client.nodes.routing import Router
from paxoskv.core import errors
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.retry import WriteIds
from paxoskv.core.system_keys import MAP_KEY
from paxoskv.core.watch.view import View
from paxoskv.paxos.records import Records
from paxoskv.server.checkpointer import Checkpointer
from paxoskv.server.warm_up import warm_up
from paxoskv.sim.system.scenario import Scenario
from paxoskv.sim.system.seeds import SystemSimulations, change
from paxoskv.sim.system.simulation import simulate

pytestmark = pytest.mark.interpreted
RUNS_MAX = 40
FIRST_SEEDS = {
    "a fenced write does not check its lock": 919,
    "a lease writes a deleted key again (E3)": 557,
    "connecting has a fixed time limit": 193,
    "a queued transaction counts as slow": 875,
    "a node keeps a silent connection to a peer": 843,
    "a node trusts its own drifting clock": 1145,
    "a node expires keys by its own clock": 240,
    "a single node forgets a chosen move (M14)": 9738,
    "an abort needs the new replicas": 514,
    "a voter takes its node list from cluster.toml": 6,
    "forked clients share operation ids": 14,
    "a checkpoint trims the journal first": 390,
    "a lost reply is a definite error": 621,
    "a transaction writes unconditionally": 38,
    "a read leaves a stray guard (X16)": 3077,
    "a lock's holder ignores the time": 181,
    "deleting a prefix ignores failures": 82,
    "a read ignores the anchor's decision (X8)": 283,
    "a lease deletes unconditionally (E1)": 3,
    "a lease ignores the time (E4)": 730,
    "a borrower's unanswered write counts as unsent": 13,
    "a lease takes an expired key for deleted (E3)": 32,
    "a lease takes the same bytes for its own (E2)": 6,
    "warming caches stored keys as absent": 105,
}
"""Where a search starts, if earlier seeds would take long to miss the mutant. It goes on if that seed misses too."""
TRANSACTION_OPERATIONS = 20
"""More than the default, since the mutants of reads need several transactions to overlap."""
SAFETY = ("illegal", "lost", "duplicate", "indefinite", "assertion")
create_router, checkpoint, apply_batch = Router.__init__, Checkpointer._checkpoint, View.apply
remove_acquisition = Acquisition._remove
evict, decode = Records.evict, Records.decode
serials = itertools.count(0, 1 << 40)


@dataclass(frozen=True)
class Case:
    name: str
    replacements: dict[str, Callable | tuple[str, str]]
    """By method: a function that replaces it, or a text in it and its replacement."""
    kinds: tuple[str, ...]
    """The failures that count as catching it."""
    needs: Callable[[Scenario], object]
    mode: str = "paxos"
    transactions: bool | None = False
    """None for the default seeds, which include the trials."""

    @property
    def simulations(self):
        options = {"operations": TRANSACTION_OPERATIONS} if self.transactions else {}
        return SystemSimulations(self.mode, transactions=self.transactions, **options)

    def __str__(self):
        return f"{self.name}, {self.mode}"

    @contextlib.contextmanager
    def planted(self):
        with contextlib.ExitStack() as stack:
            for where, new in self.replacements.items():
                kind, arguments = (Mutant, new) if isinstance(new, tuple) else (MethodMutant, (new,))
                stack.enter_context(planted(kind(self.name, "", f"paxoskv.{where}", *arguments)))
            yield


def has(scenario, *kinds):
    return any(fault.kind in kinds for fault in scenario.faults)


def ends_without_a_coordinator(scenario):
    kills = [fault for fault in scenario.faults if fault.kind == "kill-coordinator"]
    return any(fault.start_s + fault.duration_s > scenario.duration_s for fault in kills)


def may_warm(scenario):
    is_checkpointed = scenario.journal_bytes <= 500 or scenario.old_journals
    return has(scenario, "kill-all") and is_checkpointed and scenario.cache_bytes >= 20_000 and scenario.duration_s <= 4


async def warm_as_absent(context, storage, engine, wake):
    def loaded(records, now):
        engine.loaded(dict.fromkeys(records), now)

    await warm_up(
        context, storage, SimpleNamespace(cache=engine.cache, keys_to_warm=engine.keys_to_warm, loaded=loaded), wake
    )


def evict_noting_owners(self):
    vars(self).setdefault("was_owned", {}).update({key: record.owned for key, record in self.resident.items()})
    evict(self)


def decode_as_owned(self, key, blob):
    record = decode(self, key, blob)
    record.owned = vars(self).get("was_owned", {}).pop(key, False) and blob is not None
    return record


def draw_ids_at_creation(self, *arguments):
    create_router(self, *arguments)
    self.early_ids = WriteIds(next(serials))


def needs_both_majorities(self):
    context = self._context
    is_new_up = is_majority(context.placement.replicas(MAP_KEY).new, {context.node, *context.up})
    return is_new_up and is_majority(self._voters(), self.replies)


async def trim_first(self):
    await self._storage.trim(self._storage.boundary())
    await asyncio.sleep(0.5)
    await checkpoint(self)


async def trim_only(self):
    await self._storage.trim(self._storage.boundary())


async def remove_if_written(self):
    self._taking = None
    return await remove_acquisition(self)


async def wait_for_ever(self, connection):
    await asyncio.Event().wait()


def hand_in_as_unsent(self):
    if (attempt := self._take_unanswered()) is not None:
        self._first_attempts.adopt(attempt)
        self.connection.in_flight.pop(attempt.identifier)(UNSENT, b"", 0)


OWN_CLOCK = Case(
    "a node expires keys by its own clock",
    {"server.peers.clocks:Clocks.time_ms": lambda self: self._machine.wall_ms()},
    ("expiry", "lock"),
    lambda scenario: has(scenario, "wrong-clock") and scenario.expirers and scenario.nodes > 2,
)
LIST_FROM_FILE = Case(
    "a voter takes its node list from cluster.toml",
    {
        "core.cluster.membership:Membership.with_file": lambda self, file: replace(
            self, file_epoch=file.file_epoch, nodes=file.nodes
        )
    },
    ("liveness",),
    lambda scenario: has(scenario, "edit-file"),
)
LEASE_KEY = "client.leases.key:LeaseKey."
LEASE_CASES = [
    Case(name, {LEASE_KEY + method: new}, ("lease",), lambda scenario, needs=needs: scenario.leases and needs(scenario))
    for name, method, new, needs in (
        ("a lease deletes unconditionally (E1)", "_delete", ("if_version=self._version, ", ""), bool),
        (
            "a lease renews unconditionally (E1)",
            "_write",
            ("key, store.ttl, if_version=condition", "key, store.ttl"),
            bool,
        ),
        (
            "a lease takes the same bytes for its own (E2)",
            "_on_other_version",
            (
                "for doubt in",
                "if value == self._value:\n        self._version = version\n        return\n    for doubt in",
            ),
            bool,
        ),
        (
            "a lease writes a deleted key again (E3)",
            "_renew",
            ("await self._was_deleted()", "False"),
            lambda scenario: not (scenario.faults or scenario.ambush),
        ),
        (
            "a lease takes an expired key for deleted (E3)",
            "_renew",
            ("await self._was_deleted()", "True"),
            lambda scenario: scenario.ambush,
        ),
        (
            "a lease ignores the time (E4)",
            "loss",
            (" or self._is_valid()", " or True"),
            lambda scenario: scenario.ambush and scenario.duration_s == 10,
        ),
        (
            "a lease keeps the key of a cancelled put",
            "put",
            ("if not self._putters and self._standing is not Standing.KEPT:", "if False:"),
            lambda scenario: scenario.cancel == 0.3,
        ),
    )
]
TRANSACTION_CASES = [
    Case(name, {where: new}, kinds, needs, mode, transactions=True)
    for name, where, new, kinds, needs, mode in (
        (
            "transact does not validate its reads",
            "client.transactions.transact:Transact._finish",
            ("in reads.items()", "in ()"),
            ("illegal",),
            lambda scenario: scenario.nodes == 1,
            "paxos",
        ),
        (
            "a fenced write does not check its lock",
            "client.fence:Fence.condition",
            ("return condition", "return None"),
            ("lock",),
            lambda scenario: scenario.fencers and scenario.nodes == 1,
            "paxos",
        ),
        (
            "a resent transaction gets a new id (X10)",
            "transactions.committer:Committer.__init__",
            ("bool(transaction.operation.retry)", "False"),
            ("duplicate", "indefinite", "illegal"),
            lambda scenario: has(scenario, "pause-coordinator", "isolate-coordinator") and scenario.nodes == 3,
            "raft",
        ),
        (
            "a read ignores the anchor's decision (X8)",
            "transactions.reads:Reads._read_through",
            ("write is None or name != lock.name", "True"),
            ("illegal",),
            lambda scenario: scenario.nodes == 3,
            "raft",
        ),
        (
            "a read leaves a stray guard (X16)",
            "transactions.blockers:Blockers.monitor",
            lambda self, key: None,
            ("liveness",),
            lambda scenario: ends_without_a_coordinator(scenario) and scenario.nodes == 1,
            "raft",
        ),
    )
]
BOTH = ("paxos", "raft")
TRIAL_CASES = [
    Case(name, replacements, kinds, lambda scenario, trial=trial: scenario.trial == trial, mode, transactions=None)
    for name, replacements, kinds, trial, modes in (
        (
            "a client keeps a silent connection",
            {"client.nodes.link:Link._on_stalled": lambda self: None},
            ("progress",),
            "forgetful-nat",
            ("paxos",),
        ),
        (
            "a node keeps a silent connection to a peer",
            {"server.peers.link:PeerLink._replace_when_stalled": wait_for_ever},
            ("progress",),
            "forgetful-nat",
            BOTH,
        ),
        (
            "frames have no checksum",
            {"wire.checksums:CheckedFrameBuffer.feed": ("crc32(body) != checksum", "False")},
            (*SAFETY, "exception"),
            "flipped-bits",
            ("paxos",),
        ),
        (
            "no node scrubs its disk",
            {"server.node:keep_scrubbing": lambda context, storage: asyncio.sleep(0)},
            ("detection",),
            "damaged-page",
            ("paxos",),
        ),
        (
            "a reloaded record is owned again",
            {
                "paxos.records:Records.decode": decode_as_owned,
                "core.records.cache:RecordCache.evict": evict_noting_owners,
            },
            SAFETY,
            "damaged-page",
            ("paxos",),
        ),
        (
            "an upload counts as silence",
            {"server.clients.connection:ClientConnection._confirm_receipt": lambda self: None},
            ("copies", "progress"),
            "thin-client",
            ("paxos",),
        ),
        (
            "a queued transaction counts as slow",
            {"client.policy.progress:Progress._latest_progress": lambda self, request, probe: -math.inf},
            ("copies", "progress"),
            "transact-burst",
            BOTH,
        ),
        (
            "connecting has a fixed time limit",
            {"client.nodes.dialing:_RoundTripLimit.restart": lambda self: None},
            ("progress",),
            "distant-client",
            ("paxos",),
        ),
        (
            "a move asks again for a page that is arriving",
            {
                "paxos.move.requests:PageRequests.ask": lambda self, source, request: self._send(source, request),
                "paxos.transit:Transit.is_settled": lambda self, peer, mark: True,
            },
            ("copies", "progress", "member"),
            "thin-move",
            ("paxos",),
        ),
        (
            "a node trusts its own drifting clock",
            {
                "server.peers.cluster_time:ClusterTime._is_better_informed": lambda self, reading, count: False,
                "server.peers.cluster_time:ClusterTime.earliest_ms": ("low + SLACK_MS", "inf"),
            },
            ("expiry", "lock"),
            "drifting-clock",
            BOTH,
        ),
        (
            "a repeated replacement leaves its standby out",
            {"server.admin.member_calls:MemberCalls._check_replaced": lambda self, change: asyncio.sleep(0)},
            ("member",),
            "repeated-replacement",
            BOTH,
        ),
        (
            "a move trades a live copy for a dead one (M15)",
            {"core.cluster.handover:Handover.awaited": lambda self, joint, ready, now: []},
            ("member",),
            "lost-successor",
            ("paxos",),
        ),
    )
    for mode in modes
]
CACHE_CASES = [
    Case(name, {where: new}, kinds, needs, mode)
    for name, where, new, kinds, needs in (
        (
            "warming loads the engine's own row",
            "sim.memory_storage:MemoryStorage.list_keys",
            (" if key != totals.ENGINE_KEY", ""),
            ("assertion",),
            may_warm,
        ),
        (
            "warming caches stored keys as absent",
            "server.lifecycle.run:warm_up",
            warm_as_absent,
            SAFETY,
            may_warm,
        ),
        (
            "a shrinking cache evicts dirty records",
            "server.lifecycle.cache_size:follow_members",
            (
                "node.driver.wake()",
                "list(map(cache._clean, cache.dirty.values())), cache.dirty.clear(), node.driver.wake()",
            ),
            SAFETY,
            lambda scenario: (
                scenario.other_cache_bytes == 2000 < min(scenario.cache_bytes, scenario.journal_bytes)
                and has(scenario, "route-spread", "join")
            ),
        ),
        (
            "splitting the table loses a record",
            "core.records.table:RecordTable.add",
            ("in whole.items()", "in list(whole.items())[1:]"),
            (*SAFETY, "exception"),
            lambda scenario: scenario.capacity.table_seed,
        ),
    )
    for mode in BOTH
]
# For a fault that shows when a lost joiner counts in quorums from its admission on, as it does during an upgrade.
UNSTAGED = {"core.cluster.map:ClusterMap.stage_move": lambda joint: joint}
CASES = [
    *TRIAL_CASES,
    *CACHE_CASES,
    Case(
        "a single node forgets a chosen move (M14)",
        {
            "paxos.engine:PaxosEngine.tick": ("self.map_refresh.tick()", "pass"),
            "server.membership.members:Members.confirm_map": lambda self, execute: asyncio.sleep(0),
            **UNSTAGED,
        },
        ("liveness",),
        lambda scenario: has(scenario, "lose-joiner") and scenario.nodes == 1 and scenario.disk_s == 0.005,
    ),
    OWN_CLOCK,
    replace(OWN_CLOCK, mode="raft"),
    LIST_FROM_FILE,
    replace(LIST_FROM_FILE, mode="raft"),
    Case(
        "forked clients share operation ids",
        {
            "client.nodes.routing:Router.__init__": draw_ids_at_creation,
            "client.nodes.routing:Router._new_write_ids": lambda self: self.early_ids,
        },
        SAFETY,
        lambda scenario: scenario.forked and scenario.clients > 1,
    ),
    Case(
        "an abort needs the new replicas",
        {"paxos.move.abort:Abort._is_decisive": needs_both_majorities},
        ("liveness",),
        lambda scenario: has(scenario, "lose-joiner") and scenario.nodes == 1,
    ),
    Case(
        "a checkpoint trims the journal first",
        {"server.checkpointer:Checkpointer._checkpoint": trim_first},
        SAFETY,
        lambda scenario: has(scenario, "kill-all") and scenario.journal_bytes < 1000,
    ),
    Case(
        "a start trims an old journal without a checkpoint (C4)",
        {"server.checkpointer:Checkpointer.remove_old_journal": trim_only},
        SAFETY,
        lambda scenario: scenario.old_journals and has(scenario, "kill-all") and scenario.journal_bytes > 5000,
    ),
    Case(
        "a resend has no operation id",
        {"core.retry:WriteCopies.resend": lambda self: b""},
        ("duplicate",),
        lambda scenario: has(scenario, "pause", "slow-link") and scenario.nodes > 1,
    ),
    Case(
        "a borrower's unanswered write counts as unsent",
        {"client.blocking.loan:Loan._hand_in": hand_in_as_unsent},
        ("illegal", "duplicate", "indefinite"),
        lambda scenario: scenario.clients > 1,
    ),
    Case(
        "a lost reply is a definite error",
        {"client.answers:unknown_outcome": lambda kind, address, reason: errors.Unavailable(reason)},
        ("indefinite",),
        lambda scenario: has(scenario, "pause", "disk-hang") and scenario.nodes < 3,
    ),
    Case(
        "a transaction writes unconditionally",
        {
            "frontends.redis.atomic.batch:_conditional_write": (
                "write = response",
                "version = None\n    write = response",
            )
        },
        SAFETY,
        lambda scenario: scenario.redis_clients,
    ),
    Case(
        "a lock's holder ignores the time",
        {"client.locks.acquisition:Acquisition._is_valid": lambda self: self._valid_until > 0},
        ("lock",),
        lambda scenario: scenario.lockers and scenario.ambush and scenario.duration_s == 4,
    ),
    Case(
        "a cancelled acquire does not wait for its write",
        {"client.locks.acquisition:Acquisition._remove": remove_if_written},
        ("liveness",),
        lambda scenario: scenario.lockers and scenario.duration_s <= 4,
    ),
    Case(
        "a watcher misses deletions",
        {"core.watch.view:View.apply": lambda *arguments: [item for item in apply_batch(*arguments) if item.version]},
        ("watch",),
        lambda scenario: scenario.watchers and scenario.workload == "churn",
    ),
    *LEASE_CASES,
    *TRANSACTION_CASES,
    Case(
        "deleting a prefix ignores failures",
        {"client.prefix_deletion:PrefixDeletion._fail": lambda self, error: None},
        ("prefix",),
        lambda scenario: scenario.leases and scenario.disk_s == 0.005,
    ),
]


def find(case):
    """Return the first scenario that catches the mutant, and its failure."""
    seeds = itertools.count(FIRST_SEEDS.get(case.name, 0))
    scenarios = filter(case.needs, map(case.simulations.configuration, seeds))
    with case.planted():
        for scenario in itertools.islice(scenarios, RUNS_MAX):
            failure = simulate(scenario).failure
            if failure is not None and failure.kind in case.kinds:
                return scenario, failure
    pytest.fail(f"{RUNS_MAX} seeds miss this mutant")


@pytest.mark.parametrize("case", CASES, ids=str)
def test_a_random_seed_catches_the_mutant_and_passes_without_it(case):
    scenario, _ = find(case)
    assert simulate(scenario).failure is None


def test_a_shrunk_run_is_smaller_and_still_fails():
    scenario, failure = find(OWN_CLOCK)
    with OWN_CLOCK.planted():
        smaller = change(scenario, OWN_CLOCK.simulations.shrink(scenario.seed, failure.kind, lambda count: None))
        assert simulate(smaller).failure.kind == failure.kind
    assert has(smaller, "wrong-clock")
    assert len(smaller.faults) < len(scenario.faults)
