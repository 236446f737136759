"""The recording client of `verify` and `demo`."""

import asyncio
import gc
from unittest.mock import AsyncMock

import pytest

from paxoskv.check.history import KINDS as CHECKED_KINDS
from paxoskv.check.history import Operation
from paxoskv.core.operations import KINDS, PUT
from paxoskv.sim.history.calls import CallRecorder, perform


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


@pytest.mark.parametrize("kind", KINDS.values(), ids=lambda kind: kind.name)
async def test_a_request_makes_the_call_of_its_own_kind_or_none(kind):
    kv, request = AsyncMock(**{f"{kind.name}.return_value": (None, 1)}), (kind.number, b"k", None, None)
    if kind.name in CHECKED_KINDS:
        await perform(kv, request, None)
        assert [name for name, *_ in kv.method_calls] == [kind.name]
    else:
        with pytest.raises(ValueError, match=kind.name):
            await perform(kv, request, None)
        assert kv.method_calls == []
