"""The recording client of `verify` and `demo`."""

import asyncio
import gc

from paxoskv.check.history import Operation
from paxoskv.core.operations import PUT
from paxoskv.sim.history.calls import CallRecorder


class Store:
    async def put(self, key, value, **options):
        if key == b"stuck":
            await asyncio.Event().wait()
        return 1


async def test_ended_calls_are_kept_only_in_the_history_which_can_spill_to_disk():
    recorder = CallRecorder()
    for _ in range(20):
        await recorder.execute(Store(), 1, (PUT, b"spilled", b"v", None))
    assert not [each for each in gc.get_objects() if type(each) is Operation and each.key == b"spilled"]
    assert len(recorder.history()) == 20


async def test_cancelled_and_pending_calls_are_recorded_once_as_unanswered():
    recorder = CallRecorder()
    calls = [asyncio.create_task(recorder.execute(Store(), client, (PUT, b"stuck", b"v", None))) for client in (1, 2)]
    await asyncio.sleep(0)
    for call in calls:
        call.cancel()
        await asyncio.wait([call])
        assert [(each.client, each.outcome) for each in recorder.history()] == [(1, "unknown"), (2, "unknown")]
