"""Backups that race with transactions, in virtual time. Accounts FIRST and LAST are on different pages of the scan."""

import asyncio
import contextlib
import random

import pytest
from harness.backups import read_backup, read_header
from harness.mutants import Mutant, planted
from sim.system.scripted import run

from paxoskv import NotReached, PaxosKVError
from paxoskv.backup import catch_up, export, reports
from paxoskv.client.admin.members import begin_change, wait_for_move
from paxoskv.client.requests.rpc import call
from paxoskv.core.features import TRANSACTIONS
from paxoskv.core.system_keys import USERS_KEY
from paxoskv.transactions import reports as node_reports
from paxoskv.transactions.attempt import TransactionAttempt
from paxoskv.wire import backup as wire
from paxoskv.wire.members import Remove

pytestmark = pytest.mark.interpreted
MODES = ("paxos", "raft")
FIRST, LAST = b"a", b"z"
FILLERS = [b"m%02d" % number for number in range(8)]
LARGE = bytes(100_000)


class Backup:
    """Takes a backup, and lets a script act between its reads."""

    def __init__(self, path, monkeypatch):
        self.path, self.patch = path, monkeypatch.setattr
        self.doubt, self.delays = None, 0
        take = reports.Reports.take

        def count_delays(reports, delays=False):
            self.delays += delays
            return take(reports, delays)

        self.patch(reports.Reports, "take", count_delays)

    def after_first_page(self, action):
        self._after_page(action, lambda entries, following: entries[0][0] == FIRST and following is not None)

    def after_last_page(self, action):
        self._after_page(action, lambda entries, following: following is None)

    def _after_page(self, action, is_due):
        read, actions = export.read_checked_page, [action]

        async def read_then_act(*arguments, **options):
            page = await read(*arguments, **options)
            if actions and is_due(*page[:2]):
                await actions.pop()()
            return page

        self.patch(export, "read_checked_page", read_then_act)

    def between_rereads(self, action):
        """Act after FIRST has been read again, and before LAST is."""
        read, acted = catch_up.read_decided_keys, asyncio.Event()

        async def read_in_order(kv, node, keys):
            if LAST in keys:
                await acted.wait()
            found = await read(kv, node, keys)
            if FIRST in keys and not acted.is_set():
                await action()
                acted.set()
            return found

        self.patch(catch_up, "read_decided_keys", read_in_order)

    def hold_commit(self, seconds):
        """Keep the next Commit in flight for this long, or until the returned list is extended again."""
        commit, events = TransactionAttempt.commit, []

        def commit_late(attempt, *arguments):
            scheduler = attempt._services.scheduler
            if not events:
                events.append("sent")
                until = scheduler.now + seconds
                while len(events) == 1 and scheduler.now < until:
                    yield from scheduler.sleep(0.01)
            return (yield from commit(attempt, *arguments))

        self.patch(TransactionAttempt, "commit", commit_late)
        return events

    async def take(self, kv):
        doubts = []
        count = await export.export(kv, self.path, lambda text: None, on_doubt=doubts.append)
        self.entries, self.highest = read_backup(self.path)
        self.doubt, header = "".join(doubts), read_header(self.path)
        assert (header.atomic, header.not_atomic_reason, count) == (not doubts, self.doubt, len(self.entries))
        assert list(self.path.parent.iterdir()) == [self.path]

    @property
    def total(self):
        return sum(int(value) for value, _, _ in self.entries.values() if value != LARGE)


@pytest.fixture
def backup(tmp_path, monkeypatch):
    return Backup(tmp_path / "backup", monkeypatch)


async def fill(kv):
    for key in FILLERS:
        await kv.put(key, LARGE)
    await kv.put(FIRST, "100")
    await kv.put(LAST, "0")


async def transfer(kv):
    await kv.atomic().incr(FIRST, -1).incr(LAST, 1).commit()


def open_reports(stage):
    return [each for server in stage.cluster.servers for each in server.node.driver.transactions.reports._reports]


async def commit_during_scan(stage, kv, backup):
    backup.after_first_page(lambda: transfer(kv))


async def commit_during_reread(stage, kv, backup):
    backup.after_first_page(lambda: transfer(kv))
    backup.between_rereads(lambda: transfer(kv))


async def send_commit(stage, kv, backup):
    """Start a transfer whose Commit stays in flight. Return the action that lets it arrive."""
    events, task = backup.hold_commit(0.5), asyncio.create_task(transfer(kv))
    assert await stage.world.wait_until(lambda: events, 5, poll_s=0.001)

    async def arrive():
        events.append("arrived")
        await task

    return arrive


async def commit_in_flight_before_scan(stage, kv, backup):
    backup.after_first_page(await send_commit(stage, kv, backup))


async def commit_in_flight_before_reread(stage, kv, backup):
    arrivals = []

    async def send():
        arrivals.append(await send_commit(stage, kv, backup))

    backup.after_last_page(send)
    backup.between_rereads(lambda: arrivals[0]())


async def lose_reply_with_keys(stage, kv, backup):
    backup.after_first_page(lambda: transfer(kv))

    async def call_twice(kv, name, *arguments, **options):
        if name == wire.TAKE_REPORT:
            await call(kv, name, *arguments, **options)
        return await call(kv, name, *arguments, **options)

    backup.patch(reports, "call", call_twice)


CATCH_UP = "paxoskv.backup.catch_up:CatchUp."
RACES = {
    commit_during_scan: Mutant("backup_no_reread", "X18", CATCH_UP + "finish", "await self._converge()", "pass"),
    commit_during_reread: Mutant(
        "backup_once", "X18", CATCH_UP + "_converge", "not self._changes.is_any_stale(read)", "True"
    ),
    commit_in_flight_before_scan: Mutant(
        "backup_no_wait",
        "X19",
        "paxoskv.server.admin.backup_calls:BackupCalls._read_page",
        "awaits_decisions = request.awaits_decisions",
        "awaits_decisions = False",
    ),
    commit_in_flight_before_reread: Mutant(
        "backup_reread_no_wait",
        "X19",
        "paxoskv.transactions.layer:TransactionLayer.read_decided",
        "None, True",
        "None, False",
    ),
    lose_reply_with_keys: Mutant(
        "backup_forgets_part",
        "X18",
        "paxoskv.transactions.reports:CommitReports.take",
        "if number == report.parts + 1:",
        "report.parts = number - 1\n    if True:",
    ),
}


def run_race(race, backup, mode):
    async def script(stage, kv):
        await fill(kv)
        await race(stage, kv, backup)
        await backup.take(kv)
        assert not open_reports(stage)

    run(script, mode)
    assert not backup.doubt


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("race", RACES)
def test_a_racing_transfer_is_saved_wholly_without_delaying_transactions(backup, race, mode):
    run_race(race, backup, mode)
    assert (backup.total, backup.delays) == (100, 0)
    assert backup.entries[LAST][0] != b"0"


@pytest.mark.parametrize("race", RACES, ids=map(str, RACES.values()))
def test_a_mutant_saves_half_a_transfer(backup, race):
    with planted(RACES[race]):
        run_race(race, backup, "paxos")
    assert backup.total == 101


@pytest.mark.parametrize("mode", MODES)
def test_saved_keys_get_a_transactions_deletions_insertions_expiries_and_versions(backup, mode):
    async def script(stage, kv):
        tokens = []

        async def change():
            await kv.atomic().delete(FIRST).put("b", "100").put(FILLERS[0], "0", ttl=3600).commit()
            for index in (0, 1, 2, 0):  # Each change of owner raises a Paxos key's round.
                async with stage.connect(prefer=index) as pinned:
                    tokens.append(await pinned.put("c", "0"))
            await kv.atomic().delete("c").delete("d").commit()

        await fill(kv)
        backup.after_last_page(change)
        source = wire.Source((), 0, collected=0)  # The real bound might cover "c" too.
        backup.patch(export, "_check_source", lambda kv: asyncio.sleep(0, source))
        await backup.take(kv)
        saved = backup.entries
        assert list(saved) == [b"b", *FILLERS, LAST]
        assert saved[FILLERS[0]][2]
        assert backup.highest > max(tokens)
        await backup.take(kv)
        assert saved == backup.entries

    run(script, mode)


def test_transactions_on_other_keys_than_those_just_read_are_left_out_without_a_delay(backup):
    async def script(stage, kv):
        await fill(kv)
        backup.after_first_page(lambda: transfer(kv))
        backup.between_rereads(lambda: kv.atomic().incr("b", 1).incr("y", 1).commit())
        await backup.take(kv)

    run(script)
    assert (list(backup.entries), backup.total, backup.doubt, backup.delays) == ([FIRST, *FILLERS, LAST], 100, "", 0)


def test_a_transaction_may_be_saved_without_an_earlier_one_on_other_keys(backup):
    """The manual states this limit. Node 1 reports before both transactions, and node 2 after them."""

    async def script(stage, kv):
        take, committed = reports.Reports._take_from, asyncio.Event()

        async def take_in_order(taker, node, delays):
            if node != 1:
                await committed.wait()
            await take(taker, node, delays)
            if not committed.is_set():
                for index, keys in enumerate(("ab", "yz")):
                    async with stage.connect(prefer=index) as pinned:
                        await pinned.atomic().put(keys[0], "1").put(keys[1], "1").commit()
                committed.set()

        backup.patch(reports.Reports, "_take_from", take_in_order)
        await backup.take(kv)

    run(script)
    assert (list(backup.entries), backup.doubt) == ([b"y", b"z"], "")


def test_a_transaction_that_deletes_an_absent_key_removes_its_saved_value(backup):
    async def script(stage, kv):
        async def move():
            await kv.delete(FIRST)
            await kv.atomic().delete(FIRST).put(LAST, "100").commit()

        await fill(kv)
        backup.after_first_page(move)
        await backup.take(kv)

    run(script)
    assert list(backup.entries) == [*FILLERS, LAST]


@pytest.mark.parametrize(("mode", "nodes", "replicas"), [("paxos", 3, 0), ("raft", 3, 0), ("paxos", 5, 3)])
def test_backups_under_steady_transfers_have_the_right_total(backup, mode, nodes, replicas):
    accounts = [b"%c%d" % (letter, number) for letter in b"amz" for number in range(4)]
    commits = []

    async def move_money(kv, rng):
        while True:
            source, target = rng.sample(accounts, 2)
            old = await kv.get(source)
            if old.value is None:
                continue
            amount = min(int(old.value), rng.randint(1, 100))
            change = kv.atomic().check(source, version=old.version).incr(target, amount)
            # An empty account is deleted, and created again by the next transfer to it.
            change = change.delete(source) if amount == int(old.value) else change.incr(source, -amount)
            with contextlib.suppress(PaxosKVError):
                commits.append(await change.commit())

    async def script(stage, kv):
        await fill(kv)
        for key in accounts:
            await kv.put(key, "50")
        async with stage.connect() as other:
            movers = [asyncio.create_task(move_money(other, random.Random(seed))) for seed in range(8)]
            for _ in range(2):
                await asyncio.sleep(0.03)
                await backup.take(kv)
                assert (backup.total, backup.doubt) == (100 + 50 * len(accounts), "")
            for task in movers:
                assert task.cancel()
            await asyncio.wait(movers)

    run(script, mode, nodes, replicas)
    assert commits


def test_a_backup_delays_transactions_that_keep_changing_the_same_keys(backup):
    read = catch_up.read_decided_keys

    async def read_slowly(*arguments):
        await asyncio.sleep(0.02)  # A quick round could fall between two transactions by chance.
        return await read(*arguments)

    backup.patch(catch_up, "read_decided_keys", read_slowly)

    async def script(stage, kv):
        async def keep_transferring():
            while not backup.path.exists():
                await transfer(kv)

        await fill(kv)
        await asyncio.gather(keep_transferring(), keep_transferring(), backup.take(kv))

    run(script)
    assert (backup.total, backup.doubt) == (100, "")
    assert backup.delays


async def kill_before(stage, kv, backup):
    stage.cluster.servers[2].kill()


async def kill_during(stage, kv, backup):
    backup.after_first_page(lambda: kill_before(stage, kv, backup))


async def restart_during(stage, kv, backup):
    async def restart():
        with stage.killed(3):
            await asyncio.sleep(0.1)

    backup.after_first_page(restart)


async def remove_node(kv, node):
    await wait_for_move(kv, (await begin_change(kv, Remove((node,)))).epoch)


async def join_during(stage, kv, backup):
    async def join():
        stage.cluster.add_joiner()
        assert await stage.world.wait_until(lambda: stage.cluster.map.epoch, 30)

    backup.after_first_page(join)


async def resume_removed_node(stage, kv, backup):
    # A node that was only paused would find its removal in its sockets, and might exit before any handshake.
    stage.server(3).kill()
    await asyncio.sleep(5)
    await remove_node(kv, 3)

    async def resume():
        stage.server(3).start()
        await asyncio.sleep(2)

    backup.after_first_page(resume)


async def overflow_report(stage, kv, backup):
    backup.patch(node_reports, "_BYTES_MAX", 1)
    backup.after_first_page(lambda: transfer(kv))


async def outrun(stage, kv, backup):
    read = catch_up.read_decided_keys

    async def transfer_then_read(*arguments):
        await transfer(kv)
        await asyncio.sleep(1)
        return await read(*arguments)

    backup.patch(catch_up, "read_decided_keys", transfer_then_read)
    backup.after_first_page(lambda: transfer(kv))


@pytest.mark.parametrize(
    ("fault", "doubt"),
    [
        (kill_before, "node 3 did not answer"),
        (kill_during, "node 3 did not answer"),
        (restart_during, "node 3 restarted"),
        (join_during, "the cluster map changed"),
        (resume_removed_node, "a removed node came back"),
        (overflow_report, "dropped its list"),
        (outrun, "faster than they could be read"),
    ],
)
def test_a_backup_that_may_have_missed_a_transaction_is_complete_but_marked(backup, fault, doubt):
    async def script(stage, kv):
        await fill(kv)
        await fault(stage, kv, backup)
        await backup.take(kv)

    run(script)
    assert doubt in backup.doubt
    assert list(backup.entries) == [FIRST, *FILLERS, LAST]


def test_a_backup_right_after_a_removal_is_not_marked(backup):
    async def script(stage, kv):
        await remove_node(kv, 3)
        await backup.take(kv)

    run(script)
    assert not backup.doubt


@pytest.mark.parametrize(("turns_on", "doubt"), [(False, ""), (True, "node 3 did not answer")])
def test_a_missing_report_marks_a_backup_only_if_transactions_come_on_during_it(backup, turns_on, doubt):
    async def script(stage, kv):
        state, read, call = stage.cluster.servers[2].node.cluster, export.read_checked_page, reports.call
        enabled = [name for name in state.features if name != TRANSACTIONS]
        backup.patch(type(state), "features", property(lambda _: tuple(enabled)))

        async def lose_one_report(kv, name, *arguments, **options):
            if (name, options.get("node")) == (wire.OPEN_REPORT, 3):
                raise NotReached("no answer")
            return await call(kv, name, *arguments, **options)

        async def turn_on_then_read(*arguments, **options):
            enabled.extend([TRANSACTIONS] * turns_on)
            return await read(*arguments, **options)

        backup.patch(reports, "call", lose_one_report)
        backup.patch(export, "read_checked_page", turn_on_then_read)
        await backup.take(kv)

    run(script)
    assert backup.doubt == doubt


def test_a_cancelled_backup_keeps_the_old_file_and_leaves_nothing_behind(backup):
    async def script(stage, kv):
        await fill(kv)
        await backup.take(kv)
        before = backup.path.read_bytes()

        async def cancel():
            task.cancel()

        backup.after_first_page(lambda: transfer(kv))
        backup.between_rereads(cancel)
        task = asyncio.create_task(backup.take(kv))
        await asyncio.wait([task])
        assert task.cancelled()
        assert not open_reports(stage)
        assert [path.read_bytes() for path in backup.path.parent.iterdir()] == [before]

    run(script)


def test_large_values_are_read_again_in_bounded_replies_and_system_keys_are_refused(backup):
    async def script(stage, kv):
        async def enlarge():
            for key in FILLERS:
                await kv.atomic().put(key, bytes(600_000)).incr(FIRST, 1).commit()

        await fill(kv)
        backup.after_first_page(enlarge)
        await backup.take(kv)
        assert {len(backup.entries[key][0]) for key in FILLERS} == {600_000}
        assert len(await catch_up.read_decided_keys(kv, 1, FILLERS)) == 2
        with pytest.raises(PaxosKVError, match="reserved"):
            await catch_up.read_decided_keys(kv, 1, [FIRST, USERS_KEY])

    run(script)
