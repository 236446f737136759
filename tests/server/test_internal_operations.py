"""Operations that a node runs for itself, such as its polls of the user table."""

import asyncio
import weakref
from dataclasses import replace

import pytest
from harness.native import node_in_thread
from harness.waiting import eventually

from paxoskv.core import errors
from paxoskv.core.operations import GET, Operation


@pytest.mark.usefixtures("without_garbage_collector")
def test_an_error_is_raised_and_then_freed_without_the_garbage_collector(tmp_path):
    async def read_while_overloaded():
        context = node.driver.engine.context
        capacity, context.capacity = context.capacity, replace(context.capacity, operation_bytes=0)
        try:
            await node.dispatcher.execute(Operation(GET, b"k"))
        except errors.Overloaded as error:
            return weakref.ref(error)
        finally:
            context.capacity = capacity

    with node_in_thread(tmp_path) as (node, _):
        error = asyncio.run_coroutine_threadsafe(read_while_overloaded(), node.context.loop).result()
        eventually(lambda: error() is None)
