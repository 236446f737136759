"""`transact` for the blocking client. The function runs on the calling thread, and the requests on the loop thread."""

import inspect
import os
from collections.abc import Callable
from typing import TypeVar

from paxoskv.client.blocking.loop_thread import LoopThread
from paxoskv.client.transactions.transact import Transact
from paxoskv.client.transactions.workspace import BlockingTransaction
from paxoskv.core.errors import BadRequest

T = TypeVar("T")


def run_blocking(thread: LoopThread, steps: Transact, function: Callable[[BlockingTransaction], T]) -> T:
    """The counterpart of `run_async`."""
    workspace = None
    try:
        while True:
            workspace = thread.run(steps.begin())
            try:
                result = function(BlockingTransaction(workspace, lambda key: thread.run(steps.read(key))))
            except Exception as error:
                if thread.run(steps.validate(error)):
                    raise
            else:
                if inspect.iscoroutine(result):
                    result.close()
                    raise BadRequest("the blocking client cannot run an async function; use def, or paxoskv.connect")
                if thread.run(steps.commit()):
                    return result
    finally:
        if workspace is not None:
            workspace.is_open = False
        if os.getpid() == thread.process:
            thread.post(steps.end)
