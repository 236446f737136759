"""Logins in virtual time."""

import hashlib
from concurrent.futures import Future

import pytest

from paxoskv.server.auth import login
from paxoskv.wire.security import passwords


class InlineExecutor:
    """Hashes passwords without a thread, which would not run in virtual time."""

    def __init__(self, *_):
        pass

    def submit(self, function, *arguments):
        future = Future()
        future.set_result(function(*arguments))
        return future

    def shutdown(self, **_):
        pass


@pytest.fixture
def quick_logins(monkeypatch):
    monkeypatch.setattr(login, "ThreadPoolExecutor", InlineExecutor)
    monkeypatch.setattr(passwords, "_scrypt", lambda password, salt, _: hashlib.sha256(salt + password).digest())
