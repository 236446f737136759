"""Each request that a node refuses or fails is counted once in `paxoskv_requests_total`."""

import asyncio
import contextlib
from collections import Counter

import pytest
from sim.system.scripted import run

from paxoskv.core import errors
from paxoskv.core.address import Address
from paxoskv.frontends.redis.atomic import executor, process
from paxoskv.frontends.redis.commands import transactions
from paxoskv.frontends.request_stats import RequestStats
from paxoskv.runtime.pauses import Sender
from paxoskv.server.clients import call_runner, connection
from paxoskv.wire.client import CallRequest

pytestmark = [pytest.mark.interpreted, pytest.mark.parametrize("mode", ["paxos", "raft"])]

SCRIPT = "EVAL \"return redis.call('incr', KEYS[1])\" 1 k"
TRANSACTION = "MULTI;INCR k;EXEC"


class Probe:
    """Sends requests to node 1, and reports how its counters change."""

    def __init__(self, stage):
        self.node = stage.cluster.servers[0].node
        self.address = Address.parse(stage.cluster.first_endpoints[0])
        self.node.dispatcher.resources.stats = RequestStats()

    def take(self):
        counts = self.node.dispatcher.resources.stats.counts
        codes = {status: error.code for status, error in errors.BY_STATUS.items()}
        taken = {f"{name} {codes.get(status, 'ok')}": count for (name, status), count in counts.items() if count}
        counts.clear()
        return taken

    async def __call__(self, commands):
        reader, writer = await asyncio.open_connection(*self.address)
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            writer.write(f"{commands};QUIT;".replace(";", "\r\n").encode())
            self.replies = await reader.read()
        return self.take()


def test_a_script_or_transaction_counts_once_whatever_its_steps(mode):
    async def script(stage, kv):
        send = Probe(stage)
        assert await send(f"{SCRIPT};{TRANSACTION}") == {"script ok": 1, "transaction ok": 1}
        deferred = "SET other 1;EVAL \"return redis.call('del', KEYS[1])\" 1 k"
        assert await send(deferred) == {"put ok": 1, "script ok": 1}
        assert await send("EVAL \"return {err='UNAVAILABLE made up'}\" 0") == {"script ok": 1}
        assert await send('EVAL "while true do end" 0') == {"script bad-request": 1}
        with stage.killed(2, 3):
            await asyncio.sleep(3)
            counts = await asyncio.gather(*[send(SCRIPT) for _ in range(5)])
            assert sum(map(Counter, counts), Counter()).keys() <= {"script unavailable", "script overloaded"}
            assert sum(map(Counter, counts), Counter()).total() == 5

    run(script, mode)


def test_failures_of_the_executor_and_its_worker_are_counted(mode, monkeypatch):
    async def script(stage, kv):
        send = Probe(stage)
        worker, loop = send.node.context.options.script_worker, send.node.context.loop
        monkeypatch.setattr(worker, "evaluate", lambda request: loop.create_future())
        assert await send(SCRIPT) == {"script overloaded": 1}
        assert b"the script worker is busy" in send.replies

        async def killed(request):
            raise process.WorkerFailed(process._explain_exit(-9))

        monkeypatch.setattr(worker, "evaluate", killed)
        assert await send(TRANSACTION) == {"transaction overloaded": 1}
        assert b"-OVERLOADED the script worker exited" in send.replies
        monkeypatch.setattr(executor, "_QUEUED_BYTES_MAX", 0)
        assert await send(SCRIPT) == {"script overloaded": 1}
        assert b"too many scripts" in send.replies

    run(script, mode)


def test_redis_commands_that_never_become_operations_are_counted(mode, monkeypatch):
    async def script(stage, kv):
        send = Probe(stage)
        dispatcher = send.node.dispatcher
        assert await send("NOPE;PING") == {}
        monkeypatch.setattr(dispatcher.clock, "knows_time", lambda: False)
        assert await send("SET k v EX 5") == {"command unavailable": 1}
        assert await send("MULTI;SET k v EX 5;EXEC") == {"transaction unavailable": 1}
        monkeypatch.setattr(transactions, "_ALL_BYTES_MAX", 0)
        assert await send(TRANSACTION) == {"command overloaded": 1}
        with monkeypatch.context() as patch:
            patch.setattr(type(dispatcher), "stopping", True)
            assert await send("GET k") == {"command shutting-down": 1}
        dispatcher.access.install(None)
        assert await send("GET k;AUTH user password") == {"command unavailable": 1, "login unavailable": 1}
        assert send.replies.count(b"-UNAVAILABLE the node has not read the cluster's users") == 2
        dispatcher.resources.clients_max = 0
        assert await send("GET k") == {"connection overloaded": 1}

    run(script, mode)


def test_native_scans_and_calls_that_are_refused_are_counted(mode, monkeypatch):
    async def script(stage, kv):
        probe = Probe(stage)
        for server in stage.cluster.servers:
            server.node.dispatcher.resources.stats = probe.node.dispatcher.resources.stats
        monkeypatch.setattr(connection, "_SCANS_MAX", 0)
        with pytest.raises(errors.Overloaded):
            await anext(kv.scan())
        assert probe.take().keys() == {"scan overloaded"}
        dispatcher = probe.node.dispatcher
        monkeypatch.setattr(call_runner, "CALLS_MAX", 0)
        session, sender = dispatcher.access.open_session(""), Sender(dispatcher.resources.pauses)
        runner = call_runner.CallRunner(probe.node.context, dispatcher, session, sender, lambda frame: None)
        runner.start(CallRequest(1, "map", b""))
        assert probe.take() == {"call overloaded": 1}
        dispatcher.access.install(None)
        with pytest.raises(errors.Unavailable):
            dispatcher.admit_call("map", b"", dispatcher.access.open_session(""))
        assert probe.take() == {"call unavailable": 1}

    run(script, mode)
