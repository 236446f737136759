"""Password checks: the limit on wrong passwords, and the bounds on hashing work."""

import asyncio
import threading

import pytest
import redis
from harness.native import NativeConnection, node_in_thread
from harness.waiting import eventually_async

from paxoskv.core.errors import AuthenticationFailed, Overloaded
from paxoskv.frontends.access import AccessControl
from paxoskv.server.auth import login
from paxoskv.server.auth.login import FAILURES_MAX, HASHES_MAX, WAITING_MAX, Authenticator
from paxoskv.wire import users
from paxoskv.wire.security import passwords
from paxoskv.wire.security.passwords import PasswordHash
from paxoskv.wire.security.users import Rights, UserTable


class Logins:
    """An authenticator with a stopped clock, and a cheap hash that waits while `may_hash` is clear."""

    def __init__(self, monkeypatch):
        self.now, self.hashed_on, self.may_hash = 0.0, [], threading.Event()
        self.may_hash.set()
        monkeypatch.setattr(passwords, "_scrypt", self._scrypt)
        self.access = AccessControl()
        self.access.install(UserTable().add("app", PasswordHash.of(b"pw"), Rights(admin=True)))
        self.hashed_on.clear()
        self.authenticator = Authenticator(self.access, lambda: self.now)

    def _scrypt(self, password, salt, cost):
        self.hashed_on.append(threading.current_thread())
        self.may_hash.wait()
        return salt + password

    async def attempt(self, password, address="a", name="app"):
        session = self.access.open_session(address)
        await self.authenticator.log_in(session, name, password)
        assert session.user == name

    async def start(self, *arguments):
        task = asyncio.create_task(self.attempt(*arguments))
        await asyncio.sleep(0)
        return task

    async def abandon(self, *arguments):
        """Disconnect unless the reply is immediate. Return whether it was."""
        task = await self.start(*arguments)
        is_answered = not task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        return is_answered


@pytest.fixture
def logins(monkeypatch):
    logins = Logins(monkeypatch)
    yield logins
    logins.may_hash.set()
    logins.authenticator._thread.shutdown()  # A queued hash would otherwise be recorded by the next test.


async def test_a_connection_pool_costs_one_hash_off_the_event_loop(logins):
    await asyncio.gather(*[logins.attempt(b"pw") for _ in range(100)])
    assert len(logins.hashed_on) == 1
    assert threading.current_thread() not in logins.hashed_on


async def test_logins_that_have_waited_for_a_hash_end_together(logins):
    """One login for each iteration of a busy event loop would be too few for the clients behind one proxy."""
    logins.may_hash.clear()
    tasks = [await logins.start(b"pw") for _ in range(100)]
    logins.may_hash.set()
    await tasks[0]
    await asyncio.sleep(0)
    assert all(task.done() for task in tasks)


@pytest.mark.usefixtures("without_garbage_collector")
async def test_a_finished_login_is_freed_without_the_garbage_collector(logins):
    logins.may_hash.clear()
    attempt = await logins.start(b"pw")
    await eventually_async(lambda: logins.hashed_on)
    logins.may_hash.set()
    await attempt
    await eventually_async(lambda: not logins.authenticator._queues)


async def test_an_unknown_user_looks_like_a_wrong_password(logins):
    for name in ("app", "nobody"):
        with pytest.raises(AuthenticationFailed, match="wrong user name or password"):
            await logins.attempt(b"", name=name)
    assert len(logins.hashed_on) == 2


async def test_clients_that_leave_with_the_right_password_cost_one_hash_and_no_lockout(logins):
    logins.may_hash.clear()
    for _ in range(3 * FAILURES_MAX):
        await logins.abandon(b"pw")
    logins.may_hash.set()
    await logins.attempt(b"pw")
    assert len(logins.hashed_on) == 1


async def test_wrong_passwords_are_throttled_per_address_even_if_abandoned(logins):
    for _ in range(FAILURES_MAX):
        logins.may_hash.clear()
        await logins.abandon(b"wrong")
        logins.may_hash.set()
        await logins.authenticator.hash_password(b"queued behind the guess")
    await logins.attempt(b"pw", "b")
    with pytest.raises(Overloaded, match="too many failed logins"):
        await logins.attempt(b"pw")
    logins.now += 3
    await logins.attempt(b"pw")


async def test_a_known_password_gets_no_quick_reply_while_an_abandoned_guess_is_hashed(logins):
    await logins.attempt(b"pw")
    assert await logins.abandon(b"pw")
    logins.may_hash.clear()
    assert not await logins.abandon(b"wrong")
    assert not await logins.abandon(b"pw")


async def test_parallel_guesses_get_no_more_answers_than_sequential_ones(logins):
    errors = await asyncio.gather(*[logins.attempt(b"%d" % n) for n in range(100)], return_exceptions=True)
    assert [type(error) for error in errors].count(AuthenticationFailed) == len(logins.hashed_on) == FAILURES_MAX


async def test_many_addresses_with_the_same_password_share_one_hash(logins):
    logins.may_hash.clear()
    waiting = [await logins.start(b"pw", str(address)) for address in range(100)]
    waiting.pop(0).cancel()
    logins.may_hash.set()
    await asyncio.gather(*waiting)
    assert len(logins.hashed_on) == 1


async def test_a_shared_wrong_password_counts_for_each_address(logins):
    for _ in range(FAILURES_MAX):
        errors = await asyncio.gather(*[logins.attempt(b"wrong", each) for each in "ab"], return_exceptions=True)
        assert {type(error) for error in errors} == {AuthenticationFailed}
    assert len(logins.hashed_on) == FAILURES_MAX
    for address in "ab":
        with pytest.raises(Overloaded, match="too many failed logins"):
            await logins.attempt(b"pw", address)


async def test_unknown_users_share_no_hash_because_known_ones_do_not(logins):
    await asyncio.gather(*[logins.attempt(b"pw", name, name) for name in "ab"], return_exceptions=True)
    assert len(logins.hashed_on) == 2


@pytest.mark.parametrize("addresses", [["a"] * WAITING_MAX, list(map(str, range(HASHES_MAX)))], ids=["one", "many"])
async def test_a_full_queue_is_reported_as_busy_and_locks_nobody_out(logins, addresses):
    logins.may_hash.clear()
    waiting = [await logins.start(b"pw", address, f"user {address}") for address in addresses]
    for _ in range(2 * FAILURES_MAX):
        with pytest.raises(Overloaded, match="busy"):
            await logins.attempt(b"pw")
    logins.may_hash.set()
    await asyncio.gather(*waiting, return_exceptions=True)
    await logins.attempt(b"pw")


async def test_a_full_queue_admits_known_passwords_but_gives_no_free_guesses(logins):
    await logins.attempt(b"pw")
    logins.may_hash.clear()
    for address in range(HASHES_MAX):
        await logins.abandon(b"%d" % address, str(address))
    await logins.attempt(b"pw")
    for _ in range(FAILURES_MAX):
        with pytest.raises(Overloaded, match="busy"):
            await logins.attempt(b"wrong")
    with pytest.raises(Overloaded, match="too many failed logins"):
        await logins.attempt(b"pw")


def test_a_busy_node_gives_native_and_redis_clients_a_retryable_error(tmp_path, monkeypatch):
    with node_in_thread(tmp_path) as (_, address), NativeConnection(address) as native:
        native.call(users.ADD, users.UserChange("root", "pw", Rights(admin=True)))
        monkeypatch.setattr(login, "HASHES_MAX", 0)
        assert native.try_call(users.LOGIN, ("root", "pw")).status == Overloaded.status
        with redis.Redis(*address, username="root", password="pw") as client:
            with pytest.raises(redis.RedisError, match="busy checking passwords"):
                client.ping()
            monkeypatch.undo()
            assert client.ping()
