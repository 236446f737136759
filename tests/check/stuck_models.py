"""Models with a method that never returns for an operation whose argument is "stuck"."""

import contextlib
import itertools
import threading
from pathlib import Path

from paxoskv.check import Model


def block(operation):
    if operation.argument == "stuck":
        threading.Event().wait()


class Plain(Model):
    """Accepts every operation except "bad"."""

    def initial(self):
        return 0

    def step(self, state, operation):
        return [] if operation.kind == "bad" else [state]


class Step(Plain):
    def step(self, state, operation):
        block(operation)
        return super().step(state, operation)


class Spin(Plain):
    def step(self, state, operation):
        while operation.argument == "stuck":
            with contextlib.suppress(Exception):
                int("x")
        return super().step(state, operation)


class Swallow(Plain):
    def step(self, state, operation):
        with contextlib.suppress(BaseException):
            block(operation)
            return [state]
        return []


class Announced(Plain):
    """Creates the file that the operation's result names, and then gets stuck."""

    def step(self, state, operation):
        if operation.argument == "stuck":
            Path(operation.result).touch()
            self.hang()
        return super().step(state, operation)

    def hang(self):
        threading.Event().wait()


class Native(Announced):
    def hang(self):
        sum(itertools.repeat(0))


class Initial(Plain):
    def initial(self):
        threading.Event().wait()


class Validate(Plain):
    validate = staticmethod(block)


class Partition(Plain):
    partition = staticmethod(block)


class ReadOnly(Plain):
    is_read_only = staticmethod(block)


class DescribeOperation(Plain):
    def describe_operation(self, operation):
        threading.Event().wait()


class DescribeState(Plain):
    def describe_state(self, state):
        threading.Event().wait()
