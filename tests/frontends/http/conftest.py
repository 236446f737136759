import contextlib

import pytest
from harness.http_api import Api


@pytest.fixture
def connect():
    with contextlib.ExitStack() as stack:
        yield lambda *arguments: stack.enter_context(contextlib.closing(Api(*arguments)))


@pytest.fixture
def api(cluster, connect):
    return connect(cluster)


@pytest.fixture
def other(cluster, connect):
    """Another node or gateway."""
    return connect(cluster, 2)
