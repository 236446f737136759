"""Random seeds with gateways pass, replay exactly, and catch the mutants of a gateway."""

import itertools
import re
from collections import Counter
from functools import partial
from urllib.parse import quote

import pytest
from harness.mutants import Mutant, planted

from paxoskv.sim.system import simulation
from paxoskv.sim.system.branches import GATEWAY_BRANCHES
from paxoskv.sim.system.redis_client import RedisClient, new_workload
from paxoskv.sim.system.scenario import GATEWAY_FAULTS
from paxoskv.sim.system.seeds import SystemSimulations, change
from paxoskv.sim.system.simulation import simulate

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
RUNS_MAX = 40
FEW_OTHERS = ("clients=1", "cold_keys=0", "watchers=0", "lockers=0", "expirers=0", "leases=0")
"""Saves the time of the workloads that use no gateway."""


def short_scenarios(mode, first_seed, needs=bool):
    simulations = SystemSimulations(mode, changes=("gateways=2", "pipeliners=2", *FEW_OTHERS), transactions=False)
    scenarios = map(simulations.configuration, itertools.count(first_seed))
    return itertools.islice((each for each in scenarios if each.duration_s <= 4 and needs(each)), RUNS_MAX)


def test_some_default_seeds_have_gateways_and_no_trial_has():
    scenarios = [each for each in map(SystemSimulations("paxos").configuration, range(200)) if each.gateways]
    assert 25 < len(scenarios) < 60
    assert all(each.redis_clients and each.pipeliners and not each.trial for each in scenarios)
    assert any(each.replicas for each in scenarios)
    assert any(each.transaction_redis_clients for each in scenarios)


@MODES
def test_random_seeds_pass_and_reach_every_rare_branch_of_a_gateway(mode):
    unreached = set(GATEWAY_BRANCHES)
    for scenario in short_scenarios(mode, 0, lambda each: len(set(GATEWAY_FAULTS) & kinds_of(each)) > 2):
        report = simulate(scenario)
        assert report.failure is None, scenario.seed
        if not (unreached := {name for name in unreached if not report.marks[name]}):
            break
    assert not unreached


def kinds_of(scenario):
    return {fault.kind for fault in scenario.faults}


def test_a_seed_with_gateways_replays_exactly_and_also_runs_without_them():
    scenario, logs = next(short_scenarios("paxos", 0, lambda each: "kill-gateway" in kinds_of(each))), ([], [])
    for log in logs:
        simulate(scenario, log.append)
    assert logs[0] == logs[1]
    report = simulate(change(scenario, ["gateways=0"]))
    assert (report.failure, report.marks["fault kill-gateway"]) == (None, 0)


class HttpWorkload(RedisClient):
    """Pipelines of HTTP requests on the Redis clients' keys."""

    def __init__(self, cluster, gateways):
        super().__init__(cluster, "http")
        self._gateways, self._keys = gateways, new_workload(cluster).keys

    def _addresses(self):
        return [str(each.api_address) for each in self._gateways]

    def _draw(self):
        kind, key = self._rng.choice(("get", "put", "delete", "incr")), self._rng.choice(self._keys)
        if kind == "incr":
            return kind, b"redis/counter", 1
        return kind, key, self._history.new_token() if kind == "put" else None

    async def _call(self):
        calls = []
        for kind, key, argument in [self._draw() for _ in range(self._rng.choice((1, 1, 4)))]:
            calls.append((self._history.begin(self._name, kind, key, argument), kind))
            line = f"POST /v1/incr/{quote(key)}" if kind == "incr" else f"{kind.upper()} /v1/kv/{quote(key)}"
            body = argument if kind == "put" else b""
            self._writer.write(
                f"{line} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body
            )
        for number, kind in calls:
            head = await self._reader.readuntil(b"\r\n\r\n")
            status, length = int(head.split()[1]), re.search(rb"Content-Length: (\d+)", head)
            body = await self._reader.readexactly(int(length[1]) if length else 0)
            assert status in (200, 204, 404, 500, 503), body
            self._world.marks[f"http {status}"] += 1
            if status >= 500:
                self._history.complete(number, "failed" if status == 503 else "unknown")
            else:
                found = status != 404
                result = int(body) if kind == "incr" else {"get": body if found else None, "delete": found}.get(kind)
                self._history.complete(number, "ok", result)


@pytest.fixture
def with_http(monkeypatch):
    """Add an HTTP client, which the shipped seeds lack."""
    start_clients = simulation._Simulation._start_clients

    def start_with_http(run, rng):
        run._start_client("http", partial(HttpWorkload(run._cluster, run._gateways).run, 60))
        start_clients(run, rng)

    monkeypatch.setattr(simulation, "GatewayServer", partial(simulation.GatewayServer, serves_api=True))
    monkeypatch.setattr(simulation._Simulation, "_start_clients", start_with_http)


@MODES
@pytest.mark.parametrize("count", [4, RUNS_MAX])
def test_random_seeds_pass_with_http_beside_scripts_on_several_keys(mode, count, with_http):
    marks = Counter()
    for scenario in itertools.islice(short_scenarios(mode, 100), count):
        report = simulate(scenario)
        assert report.failure is None, scenario.seed
        marks += report.marks
    assert all(marks[name] for name in ("http 200", "http 204", "pipelined call ok"))


MUTANTS = [
    (
        Mutant(
            "a line is a stack",
            "G1",
            "paxoskv.frontends.redis.order:Order.add",
            "waiting.append(",
            "waiting.appendleft(",
        ),
        "order",
        0,
    ),
    (
        Mutant(
            "a run is sent again",
            "G1",
            "paxoskv.frontends.redis.atomic.batch:Batch._commit_plain",
            "    return results",
            "    return {each: results[each] for each in commands[0]}",
        ),
        "duplicate",
        15,
    ),
    (
        Mutant(
            "an unknown outcome is definite", "G2", "paxoskv.gateway.relay:result_of", "not error.definite", "False"
        ),
        "illegal",
        7135,
    ),
    (
        Mutant(
            "a TTL is in seconds",
            "G3",
            "paxoskv.wire.client:expiry_fields",
            "return None, lifetime_ms",
            "return None, 1 + lifetime_ms // 1000",
            also=("paxoskv.frontends.redis.atomic.runs",),
        ),
        "expiry",
        5,
    ),
]
"""Each with the failure that it causes, and the seed at which the search starts."""


@pytest.mark.interpreted
@pytest.mark.parametrize(("mutant", "kind", "first_seed"), MUTANTS, ids=[str(each[0]) for each in MUTANTS])
def test_a_random_seed_catches_the_mutant_and_passes_without_it(mutant, kind, first_seed):
    with planted(mutant):
        for scenario in short_scenarios("paxos", first_seed):
            if (failure := simulate(scenario).failure) and failure.kind == kind:
                break
        else:
            pytest.fail(f"{RUNS_MAX} seeds miss this mutant")
    assert simulate(scenario).failure is None
