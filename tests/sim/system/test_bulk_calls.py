"""Bulk calls and the commands that move many keys succeed on a thin link, and stay fast on a long one."""

import asyncio
import collections
import contextlib
import io
import json
import random
from unittest import mock

import pytest
from harness.rules import Rules

from paxoskv.backup import export as backup
from paxoskv.backup import loader, pages
from paxoskv.backup.restore import Restore
from paxoskv.cli.data import export, import_
from paxoskv.cli.data.import_input import ImportInput
from paxoskv.client.client import Client
from paxoskv.core.errors import OutcomeUnknown, Overloaded, PaxosKVError
from paxoskv.core.gate import REFUSED
from paxoskv.sim.system.spikes import VALUE_BYTES, limited_capacity
from paxoskv.wire import backup as wire
from sim.system import test_overload as overload
from sim.system.scripted import run

WINDOW = "client.window:Window."
BITS_PER_S = 2e6
ROUND_TRIP_S = 0.1
rules = Rules()


def values(count, size, prefix="large"):
    return {f"{prefix}/{number}": random.Random(number).randbytes(size) for number in range(count)}


LARGE = values(64, 32 * 1024)
"""Each takes 0.13 s on the thin link, and all of them 8.4 s."""
SMALL = values(300, 10, "small")


def errors_in(results):
    return [each for each in results if isinstance(each, PaxosKVError)]


@contextlib.contextmanager
def thin_link(stage, copies=1.3, bits_per_s=BITS_PER_S):
    """Assert that the block moves `LARGE` at most this often, and keeps the link busy."""
    size = sum(map(len, LARGE.values()))
    stage.limit_bandwidth(bits_per_s)
    began, before = stage.now, stage.sent_bytes() + stage.received_bytes()
    yield
    assert stage.sent_bytes() + stage.received_bytes() - before < copies * size
    assert stage.now - began < 1.1 * copies * size * 8 / bits_per_s
    stage.limit_bandwidth(None)


async def move_away(stage):
    """Return a client whose round trip to the nodes takes `ROUND_TRIP_S`."""
    network, delay_s = stage.world.network, stage.world.network.delay_s
    network.delay_s = lambda route: delay_s(route) + ROUND_TRIP_S / 2 * (stage.here.address in route)
    kv = await stage.connect()
    for _ in range(10):
        await kv.put("warm", "up")
        await kv.get("warm")
    return kv


@rules.catches("bulk", "no limit on bytes", WINDOW + "_has_room", " and expected <= limits.size", "", "paxos")
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_bulk_calls_succeed_on_a_thin_link(mode):
    async def script(stage, kv):
        with thin_link(stage):
            assert not errors_in(await kv.put_many(SMALL | LARGE))
        with thin_link(stage):
            entries = await kv.get_many(LARGE)
            assert not errors_in(entries)
        assert [entry.value for entry in entries] == list(LARGE.values())

    run(script, mode)


@rules.catches("bulk", "no repeat", WINDOW + "_run", "repeats == _REPEATS_MAX", "True", 3)
@rules.catches("bulk", "repeats wait behind data", WINDOW + "_poll_drain", "if abandoned and", "if False and", 1)
@pytest.mark.parametrize("nodes", [1, 3])
def test_reads_of_unexpectedly_large_values_are_repeated(nodes):
    async def script(stage, kv):
        await kv.put_many(SMALL | LARGE)
        with thin_link(stage, copies=2.1):
            entries = await kv.get_many(SMALL | LARGE, timeout=1.5)
            assert not errors_in(entries)
        assert [entry.value for entry in entries] == list((SMALL | LARGE).values())

    run(script, nodes=nodes)


def test_a_bulk_call_does_not_inherit_the_window_of_one_with_a_longer_timeout():
    async def script(stage, kv):
        stage.limit_bandwidth(BITS_PER_S)
        for timeout in (60, 5):
            assert not errors_in(await kv.put_many(LARGE, timeout=timeout))

    run(script)


def test_reads_that_can_never_end_in_time_fail():
    async def script(stage, kv):
        await kv.put_many(keys := values(4, 128 * 1024))
        stage.limit_bandwidth(BITS_PER_S)
        began = stage.now
        assert len(errors_in(await kv.get_many(keys, timeout=0.3))) == 4
        assert stage.now - began < 10

    run(script)


@rules.catches("bulk", "repeat in doubt", WINDOW + "_run", "was_crowded_out and error.definite", "was_crowded_out")
def test_a_write_whose_outcome_is_unknown_is_not_repeated():
    async def script(stage, kv):
        stage.limit_bandwidth(BITS_PER_S)
        async with stage.connect(on_call=calls.append) as observed:
            results = await observed.put_many(values(16, 32 * 1024), timeout=0.7)
        assert {type(each) for each in results[:8]} == {int, OutcomeUnknown}
        assert not errors_in(results[8:])
        assert len(calls) == 16

    calls = []
    run(script)


def test_bulk_calls_take_few_round_trips_on_a_long_link():
    async def script(stage, _):
        async def round_trips(call):
            began = stage.now
            assert not errors_in(await call)
            return int((stage.now - began) / ROUND_TRIP_S)

        async with await move_away(stage) as kv:
            small = values(256, 100)
            assert await round_trips(kv.put_many(small)) == 1
            assert await round_trips(kv.get_many(list(small)[:32])) == 1
            assert await round_trips(kv.get_many(small)) == 1
            await asyncio.sleep(3)
            assert await round_trips(kv.get_many(small)) == 2
            assert await round_trips(kv.delete_many(small)) == 1
            assert await round_trips(kv.put_many(large := values(24, 32 * 1024))) == 2
            assert await round_trips(kv.put_many(large)) == 1

    run(script)


def test_a_failed_shard_costs_one_timeout():
    async def script(stage, kv):
        items = values(120, 8 * 1024)
        await kv.put_many(items)
        is_lost = [{4, 5} <= set(kv._router.replicas(key.encode()).nodes) for key in items]
        assert 10 < sum(is_lost) < 100
        with stage.killed(4, 5):
            for call in (kv.put_many, kv.get_many):
                await asyncio.sleep(3)
                began = stage.now
                assert [isinstance(each, PaxosKVError) for each in await call(items, timeout=1)] == is_lost
                assert stage.now - began < 1.5

    run(script, nodes=6, replicas=3)


def test_an_iterator_may_reuse_its_buffer():
    def pairs():
        buffer = bytearray(1)
        for buffer[0] in b"abc":
            yield buffer, buffer

    async def script(stage, kv):
        await kv.put_many(pairs())
        assert [entry.value for entry in await kv.get_many(key for key, _ in pairs())] == [b"a", b"b", b"c"]

    run(script)


@contextlib.contextmanager
def import_input(items):
    lines = [json.dumps({"key": key, "value": "v" * len(value), "ttl": 600}) for key, value in items.items()]
    with contextlib.closing(ImportInput("input")) as source:
        source.read(io.BytesIO("\n".join(lines).encode()), b"")
        yield source


def test_import_and_export_succeed_on_a_thin_link():
    async def script(stage, kv):
        with import_input(LARGE) as source:
            with thin_link(stage):
                await (job := import_._Import(source, False, False, False))._load(kv)
            assert job.written == len(LARGE)
            with thin_link(stage):
                await (job := import_._Import(source, False, False, True))._load(kv)
            assert job.skipped == len(LARGE)
        with thin_link(stage, copies=2.2, bits_per_s=BITS_PER_S / 2):  # Keys that expire are read again.
            pages = [page async for page in export._read_pages(kv, b"")]
        assert [key.decode() for page in pages for key, _, _ in page] == sorted(LARGE)

    run(script)


def test_long_operations_outlast_refusals(monkeypatch, tmp_path):
    """Each distinct request is refused four times, except the pages of scans, which the client repeats by itself."""
    items, refusals = values(10, 200 * 1024), collections.Counter()

    def refuse_first(owner, name, identify):
        async def call(*arguments, **options):
            if request := identify(*arguments):
                refusals[request] += 1
                if refusals[request] % 5:
                    raise Overloaded("refused")
            return await original(*arguments, **options)

        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, call)

    async def script(stage, kv):
        assert not errors_in(await kv.put_many(items, ttl=600))
        assert len([found async for found in kv.scan()]) == len(items)
        assert sum([len(page) async for page in export._read_pages(kv, b"")]) == len(items)
        assert await backup.export(kv, tmp_path / "backup", print) == len(items)
        assert await kv.delete_prefix("large/") == len(items)
        with (tmp_path / "backup").open("rb") as stream:
            await Restore(stream, "backup", print).run(kv)
        assert [entry.value for entry in await kv.get_many(items)] == list(items.values())

    refuse_first(Client, "_call", lambda kv, operands, *_: operands[:2])
    refuse_first(pages, "call", lambda kv, name, request, _: name == wire.READ_PAGE and (name, request.start))
    refuse_first(loader, "call", lambda kv, name, request, _: name == wire.RESTORE_BLOCK and request.entries[0][0])
    run(script, nodes=1)
    assert len(refusals) > 3 * len(items)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_bulk_calls_locks_and_leases_succeed_in_a_spike_of_their_own_client(mode):
    written, imported, deleted = [values(60, VALUE_BYTES, prefix) for prefix in ("written", "imported", "deleted")]
    calls = []

    async def script(stage, kv):
        async def coordinate():
            async with kv.lock("lock", timeout=10), kv.lease() as lease:
                await lease.put("leased", "v")

        await kv.put_many(deleted)
        with import_input(imported) as source:
            job = import_._Import(source, False, False, False)
            async with overload.spike(stage, kv, 5):
                versions, count, *_ = await asyncio.gather(
                    kv.put_many(written), kv.delete_prefix("deleted/"), job._load(kv), coordinate()
                )
        assert (count, job.written) == (len(deleted), len(imported))
        assert await kv.get_many(written) == list(zip(written.values(), versions, strict=True))
        refused = {call.key.partition(b"/")[0] for call in calls if isinstance(call.error, Overloaded)}
        assert refused >= {b"written", b"imported", b"deleted"}

    overload.run(script, mode, on_call=calls.append)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_restore_slows_down_for_a_cluster_that_refuses_parts_of_its_blocks(mode, tmp_path):
    items, path = values(6000, 64), tmp_path / "backup"

    async def save(stage, kv):
        await kv.put_many(items)
        await backup.export(kv, path, print)

    async def restore(stage, kv):
        before = stage.sent_bytes()
        with limited_capacity(stage.cluster, 500, 64), path.open("rb") as stream:
            await Restore(stream, "backup", print).run(kv)
        assert overload.refusals(stage)
        assert stage.sent_bytes() - before < 4 * path.stat().st_size
        assert {key.decode(): value async for key, value, _ in kv.scan()} == items

    overload.run(save, "raft", nodes=1)
    overload.run(restore, mode)


def test_delete_prefix_outlasts_refusals_of_its_first_page():
    async def script(stage, kv):
        def refuse(operation, connection):
            node.context.loop.call_soon(node.dispatcher.deliver, [(operation, REFUSED)])

        await kv.put_many(SMALL)
        node = stage.server(1).node
        with mock.patch.object(node.dispatcher.admission, "scan", refuse):
            deleting = asyncio.create_task(kv.delete_prefix("small/"))
            await asyncio.sleep(2)
        assert await deleting == len(SMALL)

    run(script, nodes=1)


test_mutant = rules.mutant_test()
