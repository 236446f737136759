import asyncio

import pytest

from paxoskv import Entry, Event, check
from paxoskv.core.operations import PUT
from paxoskv.sim.history.calls import CallRecorder
from paxoskv.tools.verify import watchers


class ScriptedClient:
    """Its writes get the versions 1, 2, ..., and its watch reports the given ones."""

    def __init__(self, reported):
        self.reported = reported
        self.version = 0
        self.written = asyncio.Queue()

    async def put(self, key, value, **options):
        self.version += 1
        return self.version

    async def get(self, key):
        return Entry(b"%d" % self.version, self.version)

    async def watch(self, key):
        for version in self.reported:
            await self.written.get()
            if version:
                yield Event(key, b"%d" % version, version)
            self.written.task_done()

    async def close(self):
        pass


@pytest.mark.parametrize(
    ("reported", "verdict"), [((1, 0, 3), "ok"), ((1, 2, 0), "illegal"), ((0, 2, 1), "illegal"), ((1, 9, 3), "illegal")]
)
async def test_a_watch_may_skip_values_but_not_miss_the_last_or_reorder_or_invent(monkeypatch, reported, verdict):
    monkeypatch.setattr(watchers, "_CATCH_UP_S", 0.05)
    kv, recorder = ScriptedClient(reported), CallRecorder()
    writer = recorder.new_client()
    async with watchers.watching(kv, [b"k"], recorder):
        for number in (1, 2, 3):
            await recorder.execute(kv, writer, (PUT, b"k", b"%d" % number, None), 1.0)
            kv.written.put_nowait(None)
            await kv.written.join()
    assert check.check(recorder.history()).verdict.value == verdict
    assert {str(call.client).split()[0] for call in recorder.history() if call.kind == "get"} == {"watcher"}
