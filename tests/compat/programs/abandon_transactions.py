"""Stands in for `python` in `python -m paxoskv serve`, and runs a node that leaves two transactions' keys locked.

It never releases the transaction on unfinished/a, and dies just before it would commit the one on journaled/counter.
"""

import os
import runpy
import signal
import sys

try:
    from paxoskv.transactions.attempt import TransactionAttempt as Attempt
except ImportError:  # Before 0.4.0.
    from paxoskv.transactions.attempt import Attempt

real_commit, real_finish = Attempt.commit, Attempt.finish


def commit(attempt, *arguments):
    if b"journaled/counter" in attempt.states:
        os.kill(os.getpid(), signal.SIGKILL)
    return real_commit(attempt, *arguments)


def finish(attempt, *arguments):
    if b"unfinished/a" not in attempt.states:
        yield from real_finish(attempt, *arguments)


Attempt.commit, Attempt.finish = commit, finish
del sys.argv[1:3]
runpy.run_module("paxoskv", run_name="__main__")
