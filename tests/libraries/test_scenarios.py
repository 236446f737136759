"""Each library works through a gateway, or fails, as the manual's table says."""

import re

import pytest
import redis
from libraries.catalog import WRONG_RESULT, list_scenarios, read_table

pytestmark = pytest.mark.cluster("gateway")

SCENARIOS = list_scenarios()
WORKING = [each for each in SCENARIOS if each.kind == "works"]
FAILING = [each for each in SCENARIOS if each.kind != "works"]


@pytest.mark.parametrize("scenario", WORKING, ids=lambda scenario: scenario.name)
@pytest.mark.parametrize("cluster", ["gateway", "raft-gateway"], indirect=True)
def test_a_working_library_has_its_effect(scenario, run_scenario, gateway_port, kv):
    done = run_scenario(scenario, gateway_port)
    assert done.returncode == 0, done.stdout
    # A library that had fallen back to its own memory would pass its scenario too.
    assert list(kv.scan(keys_only=True)), "the library has stored nothing in the cluster"


def record_commands(run_scenario, scenario, real_port):
    """Run a scenario on Redis, where it must succeed. Return the commands that it and its scripts have used."""
    with redis.Redis("127.0.0.1", real_port) as client:
        client.flushall()
        client.config_resetstat()
        done = run_scenario(scenario, real_port)
        assert done.returncode == 0, f"the scenario fails on Redis too:\n{done.stdout}"
        return {name.removeprefix("cmdstat_").partition("|")[0].upper() for name in client.info("commandstats")}


@pytest.mark.parametrize("library", dict.fromkeys(each.library for each in FAILING))
def test_a_failing_library_lacks_the_commands_that_the_table_names(library, run_scenario, gateway_port, real_port):
    used = set()
    for scenario in [each for each in FAILING if each.library == library]:
        used |= record_commands(run_scenario, scenario, real_port)
        done = run_scenario(scenario, gateway_port)
        assert done.returncode != 0, f"{scenario.name} now works"
        assert (done.returncode == WRONG_RESULT) == (scenario.kind == "misleads"), done.stdout

    with redis.Redis("127.0.0.1", gateway_port) as client:
        missing = used - {name.decode().upper() for name in client.command_list()}
    [cell] = [row.does_not_work for row in read_table() if row.library == library]
    named = set(re.findall(r"\b[A-Z]{4,}\b", cell))
    is_accurate = set() < named < missing if "and others" in cell else named == missing
    assert is_accurate, f"{library} lacks {', '.join(sorted(missing))}"
