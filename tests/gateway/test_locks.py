"""Locks and elections over HTTP, which share their keys and queues with Python clients."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness.http_api import Api
from harness.waiting import TIMEOUT_S, eventually

import paxoskv

pytestmark = pytest.mark.cluster("gateway", "raft-gateway", "sharded-gateway")


@pytest.fixture
def connect(cluster):
    with contextlib.ExitStack() as stack:
        yield lambda number=1: stack.enter_context(contextlib.closing(Api(cluster, number)))


@pytest.fixture
def api(connect):
    return connect()


def take(api, name, ttl="1h", label=None):
    reply = api(f"POST lock/{name}?ttl={ttl}", label)
    assert reply.status == 200, reply
    return reply.json


def wait_for_waiters(kv, count):
    """Wait until the longest queue has this length. A standby queue on another node has some of the same waiters."""
    eventually(lambda: max(node["lock_waiters"] for node in kv.status()) == count)


def test_a_holder_checks_renews_and_releases_through_any_gateway(api, connect, kv):
    grant, other = take(api, "held"), connect(2)
    assert grant["token"] == str(kv.get("held").version)
    assert 0 < grant["valid_for"] < 3600
    assert other("POST txn", [grant["check"], {"op": "put", "key": "guarded", "value": "mine"}]).status == 200
    assert kv.get("guarded").value == b"mine"
    kv.expire("held", 1000)
    assert other("POST txn", grant["renew"]).status == 200
    assert 3000 < kv.ttl("held") < 3610
    assert other("POST txn", grant["release"]).status == 200
    assert kv.get("held").value is None


def test_a_lock_that_is_not_renewed_expires_and_its_holder_is_fenced(api, kv):
    former = take(api, "lapsed", ttl="1s")
    current = take(api, "lapsed")
    assert int(current["token"]) > int(former["token"])
    for actions in ([former["check"], {"op": "put", "key": "fenced", "value": ""}], former["renew"], former["release"]):
        assert api("POST txn", actions).error == (409, "condition-failed", True)
    assert (kv.get("fenced").value, kv.get("lapsed").version) == (None, int(current["token"]))


def test_a_taken_lock_is_refused_with_409_at_once_or_after_the_wait(api, kv):
    with kv.lock("taken", ttl=3600):
        for wait in ("0", "100ms"):
            reply = api(f"POST lock/taken?wait={wait}")
            assert reply.error == (409, "lock-timeout", True)
    assert api("POST lock/taken?wait=0&ttl=1h").status == 200
    with pytest.raises(paxoskv.LockTimeout):
        kv.lock("taken", timeout=0).acquire()


def test_http_and_python_waiters_take_turns_in_their_order_of_arrival(api, connect, kv):
    def hold_briefly():
        with kv.lock("fair", ttl=3600, timeout=TIMEOUT_S) as lock:
            return lock.token

    wait_for_waiters(kv, 0)
    grant, first, third = take(api, "fair"), connect(2), connect()
    with ThreadPoolExecutor(1) as pool:
        first.send("POST lock/fair?ttl=1h&wait=1h")
        wait_for_waiters(kv, 1)
        second = pool.submit(hold_briefly)
        wait_for_waiters(kv, 2)
        third.send("POST lock/fair?ttl=1h&wait=1h")
        wait_for_waiters(kv, 3)
        api("POST txn", grant["release"])
        grant = first.receive().json
        api("POST txn", grant["release"])
        assert int(grant["token"]) < second.result() < int(third.receive().json["token"])


def test_a_caller_that_disconnects_gives_up_its_place(api, connect, kv):
    wait_for_waiters(kv, 0)
    grant, leaving = take(api, "left"), connect()
    leaving.send("POST lock/left?ttl=1h&wait=1h")
    wait_for_waiters(kv, 1)
    leaving.close()
    wait_for_waiters(kv, 0)
    api("POST txn", grant["release"])
    assert api("POST lock/left?wait=0").status == 200


def test_python_sees_the_label_of_a_lock_as_the_leader_of_an_election(api, kv):
    election = kv.election("leader")
    grant = take(api, "leader", label=b"10.0.0.1:80 \xff")
    assert election.leader() == b"10.0.0.1:80 \xff"
    assert api("POST txn", grant["renew"]).status == api("POST txn", grant["release"]).status == 200
    assert election.leader() is None


def test_a_bad_request_takes_no_lock(api, kv):
    for line, body, headers, status in [
        ("POST lock/bad?ttl=0", None, {}, 400),
        ("POST lock/bad?wait=soon", None, {}, 400),
        ("POST lock/bad", None, {"If_Match": "*"}, 400),
        ("POST lock/bad", None, {"Origin": "null"}, 403),
        ("POST lock/bad", bytes(4097), {}, 413),
        ("POST lock/", None, {}, 400),
        ("POST lock/" + "k" * 1025, None, {}, 400),
        ("GET lock/bad", None, {}, 405),
    ]:
        reply = api(line, body, **headers)
        assert (reply.status, reply.json["definite"]) == (status, True), line
    assert kv.get("bad").value is None
