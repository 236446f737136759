"""The monitoring guide's `on_call` hook gives each request a span under its caller's, in both clients."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness.manual import example
from harness.waiting import eventually
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import paxoskv
import paxoskv.sync

CALLERS = ["a", "b", "c"]


@pytest.fixture
def exporter():
    return InMemorySpanExporter()


@pytest.fixture
def guide(monkeypatch, endpoints, exporter):
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    program, names = example("docs/guides/monitor.md", "on_call=record"), {}
    exec(program.replace("127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403", endpoints), names)
    return names


def check_children(exporter, endpoints):
    spans = exporter.get_finished_spans()
    parents = [span for span in spans if span.name in CALLERS]
    assert len(parents) == len(CALLERS)
    for parent in parents:
        children = [span for span in spans if span.parent == parent.context]
        assert [span.name for span in children] == ["put", "transaction", "scan", "get", "get"]
        assert [span.status.is_ok for span in children] == [True, True, True, True, False]
        assert all(span.attributes["paxoskv.node"] in endpoints.split(",") for span in children[:-1])


async def test_the_asyncio_client(guide, exporter, endpoints):
    async def work(name):
        with guide["tracer"].start_as_current_span(name):
            await kv.put(name, "1", timeout=60)
            await kv.atomic().incr(name).commit(timeout=60)
            await anext(kv.scan(name, timeout=60))
            await kv.get_many([name], timeout=60)
            await kv.get_many([""], timeout=60)

    async with guide["kv"] as kv:
        await asyncio.gather(*map(work, CALLERS))
    check_children(exporter, endpoints)


def test_the_blocking_client(guide, exporter, endpoints):
    def work(name):
        with guide["tracer"].start_as_current_span(name):
            kv.put(name, "1")
            kv.atomic().incr(name).commit()
            next(kv.scan(name))
            kv.get_many([name])
            kv.get_many([""])

    with paxoskv.sync.connect(endpoints, timeout=60, on_call=guide["record"]) as kv, ThreadPoolExecutor() as pool:
        list(pool.map(work, CALLERS))
    check_children(exporter, endpoints)


def test_a_lone_blocking_caller_is_reported_although_it_bypasses_the_clients_thread(endpoints, monkeypatch):
    calls, queued = [], []
    with paxoskv.sync.connect(endpoints, timeout=60, on_call=calls.append) as kv:
        run_operation = kv._thread.run_operation
        monkeypatch.setattr(kv._thread, "run_operation", lambda *each: queued.append(each) or run_operation(*each))
        eventually(lambda: [kv.get("lone") for _ in range(20)] and len(queued) < len(calls))
    assert len(calls) % 20 == 0
    assert all(call.attempts and call.node in endpoints.split(",") for call in calls)
