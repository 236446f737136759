"""`atomic`, `snapshot` and `transact` against whole clusters in virtual time."""

import asyncio
import contextlib
import math
from functools import partial

import pytest
from harness.mutants import Mutant, planted
from sim.system import scripted

import paxoskv
from paxoskv import BadRequest, ConditionFailed, LockNotHeld
from paxoskv.client.fence import fence_of_lock
from paxoskv.client.nodes.connection import LOST, Connection
from paxoskv.core import operations, transaction

pytestmark = pytest.mark.interpreted
both_modes = pytest.mark.parametrize("mode", ["paxos", "raft"])


async def values(kv, *keys):
    return [entry.value for entry in await kv.snapshot(keys)]


@contextlib.contextmanager
def intercepted(handle):
    """Call `handle(request, retry, send, deliver)` in place of sending a transaction. `send` takes a callback."""
    submit = Connection.submit

    def intercept(self, kind, key, argument, condition, timeout_ms, original, *rest, **named):
        def send(callback):
            return submit(self, kind, key, argument, condition, timeout_ms, callback, *rest, **named)

        def deliver(*reply):
            if (callback := self.in_flight.pop(identifier, None)) is not None:
                callback(*reply)

        if kind != operations.TRANSACTION:
            return send(original)
        identifier = self.next_id()
        self.in_flight[identifier] = original  # The client's timer looks for overdue first attempts here.
        handle(transaction.decode_request(argument), named["retry"], send, deliver)
        return identifier

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Connection, "submit", intercept)
        yield


@contextlib.contextmanager
def recorded():
    sent = []
    with intercepted(lambda request, retry, send, deliver: sent.append(request) or send(deliver)):
        yield sent


@contextlib.contextmanager
def first_answer_lost():
    """The node runs the next transaction, but its answer does not arrive. Yields the id of each copy."""
    copies = []

    def handle(request, retry, send, deliver):
        copies.append(retry)
        return send(deliver if len(copies) > 1 else lambda *reply: deliver(LOST, b"the connection broke", 0))

    with intercepted(handle):
        yield copies


@contextlib.asynccontextmanager
async def held_back(commit):
    """Start a commit, and delay its copies in the network until the block ends."""
    delayed = []
    with intercepted(lambda request, retry, send, deliver: delayed.append(partial(send, deliver))):
        task = asyncio.ensure_future(commit)
        await asyncio.sleep(0.001)
        assert delayed
        yield task
    for send in delayed:
        send()


# The builder and snapshots.


@both_modes
def test_each_action_returns_its_result_and_version(mode):
    async def script(stage, kv):
        old = await kv.put("a", "1")
        builder = kv.atomic().check("a", version=old).check("b", value=None).check("a", exists=True).get("c")
        builder.incr("a", 4).append("a", "0").swap("a", "x", ttl=60).check("a", value="1").get("a")
        builder.cas("b", None, "y", ttl=60).persist("b").put("d", "z").expire("d", 30).delete("c").expire("c", 1)
        results = await builder.commit()
        a, b, again, c, d = await kv.snapshot(["a", "b", b"a", "c", "d"])
        assert (a.value, b.value, again, c, d.value) == (b"x", b"y", a, (None, 0), b"z")
        assert results == [
            *[(None, old), (None, 0), (None, old), (None, 0)],
            *[(5, a.version), (2, a.version), (b"50", a.version), (None, old), (b"x", a.version)],
            *[(None, b.version), (True, b.version), (None, d.version), (True, d.version), (False, 0), (False, 0)],
        ]
        assert [round(await kv.ttl(key), -1) for key in "abd"] == [60, math.inf, 30]

    scripted.run(script, mode)


def test_changing_only_a_ttl_keeps_the_value():
    async def script(stage, kv):
        await kv.put_many({"a": "1", "b": "2"}, ttl=10)
        await kv.atomic().expire("a", 60).persist("b").commit()
        assert await values(kv, "a", "b") == [b"1", b"2"]

    scripted.run(script)


def test_a_failed_action_is_named_and_only_then_may_a_builder_be_committed_again():
    async def script(stage, kv):
        version = await kv.put("b", "text")
        builder = kv.atomic().put("a", "1").incr("b")
        for failing, kind in ((builder, paxoskv.NotAnInteger), (kv.atomic().delete("b").cas("b", "text", ""), None)):
            with pytest.raises(kind or ConditionFailed, match=r"action 1 \(\w+ of 'b'\) failed") as failed:
                await failing.commit()
            error = failed.value
            assert (error.action, error.key, error.value, error.version) == (1, b"b", b"text", version)
            assert await values(kv, "a", "b") == [None, b"text"]
        await kv.delete("b")
        first, second = await asyncio.gather(builder.commit(), builder.commit(), return_exceptions=True)
        assert (first[1].value, type(second)) == (1, BadRequest)
        with pytest.raises(BadRequest, match="has been committed"):
            builder.get("c")
        with recorded() as sent:
            assert (await kv.atomic().commit(), await kv.snapshot([]), sent) == ([], [], [])

    scripted.run(script)


@both_modes
def test_a_resend_takes_effect_once_and_a_read_needs_no_id(mode):
    async def script(stage, kv):
        with first_answer_lost() as copies:
            assert [each.value for each in await kv.atomic().incr("a").incr("b").commit()] == [1, 1]
        assert len(copies) > 1
        version = await kv.put("large", bytes(3000))
        with first_answer_lost(), pytest.raises(paxoskv.ValueUnavailable, match="transaction took effect once"):
            await kv.atomic().incr("a").get("large").commit()
        with first_answer_lost(), pytest.raises(ConditionFailed) as failed:
            await kv.atomic().incr("a").check("large", version=0).commit()
        assert (failed.value.value, failed.value.version) == (bytes(3000), version)
        with first_answer_lost():
            await kv.transact(lambda tx: [tx.put(f"many {number}", "") for number in range(200)])
        with first_answer_lost() as copies:
            assert await values(kv, "a", "b", "large", "absent") == [b"2", b"1", bytes(3000), None]
        assert set(copies) == {b""}

    scripted.run(script, mode)


def test_an_unknown_outcome_is_never_followed_by_another_run():
    async def script(stage, kv):
        runs, builder = [], kv.atomic().incr("a")
        with first_answer_lost() as copies, pytest.raises(paxoskv.OutcomeUnknown):
            await kv.transact(lambda tx: runs.append(tx.put("b", "1")))
        with first_answer_lost(), pytest.raises(paxoskv.OutcomeUnknown):
            await builder.commit()
        with pytest.raises(BadRequest, match="or may have been"):
            await builder.commit()
        with first_answer_lost():
            assert (await values(kv, "a", "b"), len(runs), copies) == ([b"1", b"1"], 1, [b""])
        with stage.cut_off(), pytest.raises(paxoskv.Unavailable):
            await kv.snapshot(["a", "b"], timeout=0.5)

    scripted.run(script, retry_writes=False)


def test_cancelled_and_queued_transactions_leave_the_window_empty():
    async def script(stage, kv):
        tasks = [asyncio.create_task(kv.atomic().incr("a").incr("b").commit()) for _ in range(24)]
        await asyncio.sleep(0.001)
        for task in tasks[::2]:
            task.cancel()
        await asyncio.gather(*tasks[1::2])
        a, b = await values(kv, "a", "b")
        assert a == b
        assert 12 <= int(a) <= 24
        assert not kv._router.transaction_window._counts

    scripted.run(script)


# Functions.


def test_a_function_sees_its_own_writes_and_may_be_plain_or_async():
    async def script(stage, kv):
        await kv.put("kept", "0", ttl=60)
        leaked = []

        async def function(tx, key):
            leaked.append(tx)
            tx.put("a", "1", ttl=30)
            tx.put("a", "2", keep_ttl=True)
            tx.put(key, await tx.get("a"), keep_ttl=True)
            tx.put("gone", "1")
            tx.delete("gone")
            assert await values(kv, "a") == [None]
            return await tx.get("gone"), await tx.get("other")

        assert await kv.transact(lambda tx: function(tx, "kept")) == (None, None)
        assert [round(await kv.ttl(key), -1) for key in ("a", "kept")] == [30, 60]
        with pytest.raises(BadRequest, match="has ended"):
            leaked[0].put("late", "1")
        assert await kv.transact(lambda tx: tx.put("b", tx.get("kept")) or tx.get("b"), keys=["kept"]) == b"2"
        with pytest.raises(BadRequest, match="list it in keys"):
            await kv.transact(lambda tx: tx.get("b"))

    scripted.run(script)


@pytest.mark.parametrize("ending", ["result", "exception", "refused write"])
def test_nothing_that_comes_from_inconsistent_reads_is_delivered(ending):
    async def script(stage, kv):
        await kv.put("a", "token")
        runs = []

        async def function(tx):
            runs.append(a := await tx.get("a"))
            if len(runs) == 1:
                await kv.atomic().delete("a").put("b", "token").commit()
            seen = [a, await tx.get("b")]
            if seen.count(b"token") != 1:
                if ending == "exception":
                    raise LookupError
                if ending == "refused write":
                    tx.put("", "")
            return seen

        [outcome] = await asyncio.gather(kv.transact(function, keys=["a"]), return_exceptions=True)
        assert outcome == [None, b"token"]

    scripted.run(script)


def test_an_absent_key_is_validated_and_an_exception_discards_the_writes():
    async def script(stage, kv):
        runs = []

        async def function(tx):
            runs.append(await tx.get("a"))
            tx.put("b", "1")
            if len(runs) > 1:
                raise LookupError
            await kv.put("a", "1")

        [outcome] = await asyncio.gather(kv.transact(function), return_exceptions=True)
        assert (type(outcome), runs, await values(kv, "b")) == (LookupError, [None, b"1"], [None])
        await kv.put("c", "2")
        with recorded() as sent:
            assert await kv.transact(lambda tx: (tx.get("a"), tx.get("c")), keys=["a", "c"]) == (b"1", b"2")
        assert len(sent) == 1, "one snapshot needs no validation"

    scripted.run(script)


@both_modes
def test_the_commit_uses_the_locks_that_its_snapshot_has_needed(mode):
    def attempts(stage):
        counters = [server.node.status()["transactions"] for server in stage.cluster.servers]
        return sum(each["commits"] + each["aborts"] for each in counters)

    async def script(stage, kv):
        def copy(tx):
            tx.put("b", tx.get("a") + (tx.get("b") or b""))

        await kv.put("a", "1")
        for run in (1, 2):  # The first run finds a key absent, and the second reads both without locks.
            await kv.transact(copy, keys=["a", "b"])
            await asyncio.sleep(1)
            assert (attempts(stage), await values(kv, "b")) == (run, [b"1" * run])

    scripted.run(script, mode)


@contextlib.asynccontextmanager
async def hot(stage, key):
    """Another client increments the key without a pause. Yields a list with one item for each increment."""
    done, is_running = [], True

    async def write(other):
        while is_running:
            done.append(await other.incr(key))

    async with stage.connect() as other:
        writer = asyncio.create_task(write(other))
        try:
            yield done
        finally:
            is_running = False
            await writer


@both_modes
def test_a_hold_lets_a_function_finish_on_a_hot_key_unless_it_is_slow(mode):
    async def script(stage, kv):
        runs = []

        async def add(tx, seconds):
            runs.append(number := int(await tx.get("hot") or 0))
            await asyncio.sleep(seconds)
            tx.put("hot", str(number + 1000))
            if len(runs) < 2:
                tx.put("dropped", "")

        async with hot(stage, "hot") as increments:
            await kv.transact(lambda tx: add(tx, 0.02))
            assert len(runs) == 2
            with pytest.raises(ConditionFailed, match=r"kept changing .* 'hot'") as failed:
                await kv.transact(lambda tx: add(tx, 0.6), timeout=1)
            assert (failed.value.key, failed.value.definite) == (b"hot", True)
        assert await values(kv, "hot", "dropped") == [b"%d" % (1000 + len(increments)), None]

    scripted.run(script, mode)


@pytest.mark.parametrize("ending", ["no writes", "other keys", "cancelled", "large values"])
def test_a_hold_is_released_however_the_function_ends(ending):
    async def script(stage, kv):
        runs, large = [], ["x", "y"] if ending == "large values" else []
        await kv.put_many(dict.fromkeys(large, bytes(600_000)))

        async def function(tx):
            runs.append([await tx.get(key) for key in ("a", *large)])
            if len(runs) < 3:
                tx.put("b", str(await asyncio.create_task(kv.incr("a"))))  # A task counts as another writer.
            elif ending == "cancelled":
                asyncio.current_task().cancel()
                await asyncio.sleep(1)
            elif ending != "no writes":
                tx.put("c" if ending == "other keys" else "b", "1")

        with recorded() as sent:
            await asyncio.wait([task := asyncio.create_task(kv.transact(function))])
        assert task.cancelled() if ending == "cancelled" else task.result() is None
        hold = [request for request in sent if request.begins_hold][-1]
        successors = [request.keys() for request in sent if request.hold == hold.hold and not request.begins_hold]
        assert (len(runs), set(successors)) == (3, {(b"a", b"c") if ending == "other keys" else hold.keys()})
        await asyncio.sleep(0.01)
        assert not any(server.node.driver.transactions._coordinator._holds for server in stage.cluster.servers)

    scripted.run(script)


def test_a_slow_hold_is_hedged_late_and_the_commit_goes_to_the_node_that_has_it():
    async def script(stage, kv):
        runs, asked_at, loop = [], [], asyncio.get_running_loop()

        async def function(tx):
            runs.append(await tx.get("a"))
            tx.put("b", str(await kv.incr("a")) if len(runs) < 2 else "done")

        def ignore_first_hold(request, retry, send, deliver):
            if request.hold:
                asked_at.append(loop.time())
            return None if len(asked_at) == 1 else send(deliver)

        with intercepted(ignore_first_hold):
            await kv.transact(function)
        first, hedge, commit = asked_at
        assert hedge - first >= 0.1
        assert loop.time() - commit < 0.04, "the commit has waited for the hold to lapse"

    scripted.run(script)


def test_a_commit_with_a_hold_does_not_queue_behind_commits_that_wait_for_it():
    async def script(stage, kv):
        def add(tx):
            tx.put("a", str(int(tx.get("a") or 0) + 1))

        await kv.put_many({"a": "0", "b": "0"})
        outcomes = await asyncio.gather(*[kv.transact(add, keys=["a", "b"]) for _ in range(40)], return_exceptions=True)
        assert (outcomes, await values(kv, "a")) == ([None] * 40, [b"40"])

    scripted.run(script)


@pytest.mark.parametrize("waited_s", [0, 0.13])
def test_a_hold_soon_leaves_a_node_that_is_paused(waited_s):
    async def script(stage, kv):
        def write(tx):
            tx.put("a", "1")

        for _ in range(15):  # The client learns the usual latency.
            await kv.transact(write, keys=["a", "b"])
        link, loop = kv._router.pick_ready(b"a", False), asyncio.get_running_loop()
        with intercepted(lambda *arguments: None):
            task = asyncio.create_task(kv.transact(write, keys=["a", "b"]))
            await asyncio.sleep(0.001)
        await asyncio.sleep(waited_s)
        link.connection.probe()
        await asyncio.sleep(0.003)
        stage.cluster.servers[link.node - 1].process.loop.pause(2)
        paused_at = loop.time()
        await task
        assert loop.time() - paused_at < 0.15

    scripted.run(script)


def test_concurrent_transfers_keep_their_sum_across_shards_and_a_killed_node():
    async def script(stage, kv):
        accounts = [f"account {number}" for number in range(4)]
        await kv.put_many(dict.fromkeys(accounts, "0"))

        async def transfer(source, target):
            def move(tx):
                tx.put(source, str(int(tx.get(source)) - 1))
                tx.put(target, str(int(tx.get(target)) + 1))

            await kv.transact(move, keys=[source, target])
            assert sum(map(int, await values(kv, *accounts))) == 0

        transfers = asyncio.gather(*[transfer(accounts[0], target) for target in accounts[1:] * 2])
        await asyncio.sleep(0.02)
        with stage.killed(kv._router.pick(accounts[0].encode(), (), False).node):
            await transfers
            assert await values(kv, *accounts) == [b"-6", b"2", b"2", b"2"]

    scripted.run(script, nodes=5, replicas=3)


# Locks and leases.


@both_modes
def test_renewals_and_a_backlog_of_transactions_do_not_disturb_each_other(mode):
    async def script(stage, kv):
        async with kv.lock("a lock", ttl=0.3) as lock, kv.lease(0.3) as lease, stage.connect() as other:
            await lease.put("a lease", "mine")
            waiter = asyncio.create_task(other.lock("a lock").acquire())
            keys = [f"A{number}" for number in range(80)]  # Each is its transaction's anchor.
            await asyncio.gather(*[kv.atomic().check_lock(lock).incr(key).commit() for key in keys])
            await asyncio.gather(*[kv.atomic().check_lease(lease, "a lease").incr(key).commit() for key in keys[:30]])
            assert (lock.held, lease.lost, waiter.done()) == (True, {}, False)
            assert await values(kv, *keys) == [b"2"] * 30 + [b"1"] * 50
            assert await lock.release()
            assert await asyncio.wait_for(waiter, 0.2) > lock.token

    scripted.run(script, mode)


@pytest.mark.parametrize("kind", ["lock", "semaphore", "election"])
def test_a_delayed_transaction_fails_if_its_lock_was_acquired_again(kind):
    async def script(stage, kv):
        holder = kv.semaphore("l", 2) if kind == "semaphore" else getattr(kv, kind)("l")
        take, give_up = (holder.campaign, holder.resign) if kind == "election" else (holder.acquire, holder.release)
        with pytest.raises(LockNotHeld):
            kv.atomic().check_lock(holder)
        await take()
        await kv.transact(lambda tx: tx.put("a", "1"), lock=holder)
        unsent = kv.atomic().check_lock(holder).put("a", "2")
        async with held_back(kv.transact(lambda tx: tx.put("a", "3"), lock=holder)) as delayed:
            await give_up()
            await take()
        errors = await asyncio.gather(delayed, unsent.commit(), return_exceptions=True)
        assert [(type(error), error.definite) for error in errors if error] == [(LockNotHeld, True)] * 2
        async with stage.connect() as other:
            with pytest.raises(BadRequest, match="another client"):
                await other.atomic().check_lock(holder).commit()
        assert await values(kv, "a") == [b"1"]
        await give_up()

    scripted.run(script)


def test_a_late_copy_of_a_locks_own_write_does_not_revive_a_transaction():
    async def script(stage, kv):
        await (lock := kv.lock("l")).acquire()
        lock._acquisition._in_doubt[b"l"] = True
        own = (await kv.get("l")).value
        async with held_back(kv.atomic().check_lock(lock).put("a", "1").commit()) as delayed:
            await kv.delete("l")
            await lock.wait_lost()
            await kv.put("l", own, if_version=0)
        await asyncio.wait([delayed])
        assert (type(delayed.exception()), await values(kv, "a")) == (LockNotHeld, [None])
        await lock.release()

    scripted.run(script)


@pytest.mark.parametrize("event", ["renewed", "overwritten", "same bytes", "put again"])
def test_a_delayed_transaction_needs_an_unbroken_tenure_of_its_lease(event):
    async def script(stage, kv):
        async with kv.lease(0.6) as lease:
            await lease.put("l", "mine")
            async with held_back(kv.transact(lambda tx: tx.put("a", "1"), lease=(lease, "l"))) as delayed:
                if event == "renewed":
                    await asyncio.sleep(0.3)
                else:
                    await kv.put("l", "mine" if event == "same bytes" else "theirs")
                if event == "put again":
                    await lease.put("l", "mine")
            await asyncio.wait([delayed])
            expected = (type(None), [b"1"]) if event == "renewed" else (LockNotHeld, [None])
            assert (type(delayed.exception()), await values(kv, "a")) == expected

    scripted.run(script)


TRANSACT = "paxoskv.client.transactions.transact:Transact."
ACQUISITION = "paxoskv.client.locks.acquisition:Acquisition."
INCONSISTENT = test_nothing_that_comes_from_inconsistent_reads_is_delivered
MUTANTS = [
    (f"{TRANSACT}_finish", " and workspace.has_read_one_state", "", lambda: INCONSISTENT("result")),
    (f"{TRANSACT}validate", "error is self._outage", "True", lambda: INCONSISTENT("exception")),
    (f"{TRANSACT}commit", "await self.validate(refusal)", "True", lambda: INCONSISTENT("refused write")),
    (
        f"{TRANSACT}_finish",
        "reads.items()",
        "reads.items() if entry.version",
        test_an_absent_key_is_validated_and_an_exception_discards_the_writes,
    ),
    (
        f"{ACQUISITION}condition",
        "self.key in self._in_doubt",
        "False",
        test_a_late_copy_of_a_locks_own_write_does_not_revive_a_transaction,
    ),
    (
        "paxoskv.client.leases.key:LeaseTenure.condition",
        " and kept._first_version == self._first_version",
        "",
        lambda: test_a_delayed_transaction_needs_an_unbroken_tenure_of_its_lease("put again"),
    ),
]


@pytest.mark.parametrize(("where", "old", "new", "test"), MUTANTS, ids=[old for _, old, _, _ in MUTANTS])
def test_a_mutant_is_caught(where, old, new, test):
    with planted(Mutant(old, "", where, old, new)), pytest.raises(AssertionError, match=r"assert [\[(]?.* == "):
        test()


def test_a_commit_that_is_cancelled_while_waiting_for_its_second_fence_frees_the_first():
    async def script(stage, kv):
        window = kv._router.fence_window
        async with kv.lock("a") as first, kv.lock("b") as second:
            _, later_key = sorted([fence_of_lock(lock).tenure.key for lock in (first, second)])
            while window.try_acquire(later_key):
                pass
            commit = asyncio.ensure_future(kv.atomic().check_lock(first).check_lock(second).put("k", "1").commit())
            await asyncio.sleep(0.1)
            assert len(window._counts) == 2
            commit.cancel()
            await asyncio.wait([commit])
            assert list(window._counts) == [later_key]

    scripted.run(script)
