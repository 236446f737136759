"""The examples of docs/guides/test.md run as described, and the reference of `paxoskv.testing` is current."""

import re

import pytest
from harness.api_reference import Reference
from harness.manual import assert_generated, example

from paxoskv.testing import start_cluster

GUIDE = "docs/guides/test.md"
DEPOSIT_TEST = example(GUIDE, "def test_each_deposit_counts_once")


def load(*blocks):
    names = {}
    exec("\n".join(blocks), names)
    return names


def test_the_reference_is_current():
    names = ["simulate", "start_cluster", "Cluster", "RealCluster", "Gateway", "SimulationError"]
    reference = Reference("paxoskv.testing", {"testing": names}, level=2)
    assert_generated("docs/reference/testing-api.md", "testing", reference.render("testing"))


def test_the_default_seeds_find_the_planted_bug():
    with pytest.raises(AssertionError) as failure:
        load(example(GUIDE, "return await kv.incr"), DEPOSIT_TEST)["test_each_deposit_counts_once"]()
    [note] = failure.value.__notes__
    shown = example(GUIDE, "To replay it")
    # Any change to the nodes or the client moves the times, and may move the seed.
    first, *_, last = re.sub(r"\d+", "0", shown).splitlines()
    assert re.sub(r"\d+", "0", note).startswith(first)
    assert re.sub(r"\d+", "0", note).endswith(last)


@pytest.mark.parametrize(("keys", "call"), [(20, "put"), (1000, "incr")])
def test_the_default_seeds_find_the_planted_bug_after_loading_keys(keys, call):
    loading = f"as kv:\n            for key in range({keys}): await kv.{call}(f'balance/{{key}}', 1, timeout=120)"
    assert "as kv:" in DEPOSIT_TEST
    names = load(example(GUIDE, "return await kv.incr"), DEPOSIT_TEST.replace("as kv:", loading))
    with pytest.raises(AssertionError):
        names["test_each_deposit_counts_once"]()


def test_isolating_clients_finds_a_lock_without_fencing():
    with pytest.raises(AssertionError, match="isolate-client"):
        load(example(GUIDE, "def sign_up").replace(".check_lock(lock)", ""))["test_no_guest_is_lost"]()


def sign_up_test(work_s, *, is_fenced, options="", timeout=30, ttl=3):
    """The guide's test with another amount of work under the lock."""
    changes = {
        "await asyncio.sleep(1)": f"await asyncio.sleep({work_s})" if work_s else "pass",
        "isolate_clients=True": f"isolate_clients=True, {options}",
        "ttl=3": f"ttl={ttl}",
        "timeout=30": f"timeout={timeout}",
    }
    if not is_fenced:
        changes['atomic().check_lock(lock).put("guests", guests + name).commit()'] = 'put("guests", guests + name)'
    source = example(GUIDE, "def sign_up")
    for old, new in changes.items():
        assert old in source
        source = source.replace(old, new)
    return source


@pytest.mark.parametrize(
    ("work_s", "timeout", "mode"), [(0, 30, "paxos"), (0.01, 30, "paxos"), (1, 30, "paxos"), (0, 5, "raft")]
)
def test_the_default_seeds_find_a_plain_put_under_a_lock_however_short_the_work(work_s, timeout, mode):
    source = sign_up_test(work_s, is_fenced=False, options=f"mode={mode!r}", timeout=timeout)
    with pytest.raises(AssertionError, match="isolate-client") as failure:
        load(source)["test_no_guest_is_lost"]()
    [seeds] = re.findall(r"seeds=\[\d+\]", failure.value.__notes__[0])
    load(sign_up_test(work_s, is_fenced=True, options=f"mode={mode!r}, {seeds}", timeout=timeout))[
        "test_no_guest_is_lost"
    ]()


def test_the_bug_is_found_and_described_with_the_default_ttl_and_timeout():
    with pytest.raises(AssertionError, match="delays a write of 'guests' by the holder of 'locks/guests'"):
        load(sign_up_test(0, is_fenced=False, timeout=5, ttl=10))["test_no_guest_is_lost"]()


def test_a_key_with_a_ttl_counts_as_a_lock():
    source = sign_up_test(0, is_fenced=False).replace(
        'lock = kv.lock("locks/guests", ttl=3)', "await asyncio.sleep(0.001)"
    )
    source = source.replace("lock.acquire()", 'kv.put("own", name, if_version=0, ttl=3)')
    with pytest.raises(AssertionError, match="isolate-client"):
        load(source.replace("lock.release()", 'kv.delete("own")'))["test_no_guest_is_lost"]()


def test_the_fenced_lock_passes_the_default_seeds():
    load(example(GUIDE, "def sign_up"))["test_no_guest_is_lost"]()


def test_the_fixed_service_passes_the_default_seeds():
    load(example(GUIDE, "kv.transact(apply)"), DEPOSIT_TEST)["test_each_deposit_counts_once"]()


def test_the_lease_example_passes():
    load(example(GUIDE, "worker.lease"))["test_a_lease_outlasts_a_short_outage_but_not_its_client"]()


def test_the_fastapi_example_passes_on_both_kinds_of_cluster():
    names = load(example(GUIDE, "FastAPI(lifespan"))
    names["test_simulated"]()
    with start_cluster() as cluster:
        names["test_real"](cluster)


def test_the_example_of_a_real_cluster_passes():
    test = load(example(GUIDE, "paxoskv_sync_client.put"))["test_a_value_survives_the_loss_of_a_node"]
    with start_cluster() as cluster, cluster.connect_sync() as kv:
        test(cluster, kv)


def test_the_example_of_a_gateway_passes():
    test = load(example(GUIDE, "start_gateway()"))["test_counting_goes_on_while_a_node_is_frozen"]
    with start_cluster() as cluster:
        test(cluster)
