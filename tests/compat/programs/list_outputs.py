"""Prints the JSON keys, HTTP routes, metrics and Redis commands of an empty cluster, one fact per line.

The argument is the cluster.toml of a local cluster that serves HTTP.
"""

import json
import sys
import tempfile
import urllib.request
from pathlib import Path

import redis
from click.testing import CliRunner
from prometheus_client.parser import text_string_to_metric_families

from paxoskv.cli import main
from paxoskv.server import config
from paxoskv.tools.local.launcher import http_address

COMMANDS = (
    "get absent",
    "put k 1",
    "put k 1 --if-version 0",
    "cas k 1 2",
    "incr n",
    "append k x",
    "incr k",
    "swap k v",
    "expire k 3600",
    "ttl k",
    "get k",
    "scan",
    "persist k",
    "backup {folder}/backup",
    "restore {folder}/backup --dry-run",
    "delete k",
    "compact --node 1",
    "status",
    "health",
    "member list",
    "member remove 3 --dry-run",
    "user list",
)
ROUTES = ("/", "/livez", "/readyz", "/metrics", "/overview.json")


def key_paths(value):
    """Yield the paths of all keys. Lists, and objects that are keyed by node id, add no level."""
    if isinstance(value, list):
        for item in value:
            yield from key_paths(item)
    elif isinstance(value, dict):
        for key, item in value.items():
            if key.isdigit():
                yield from key_paths(item)
            else:
                yield key
                yield from (f"{key}.{path}" for path in key_paths(item))


def describe_commands(endpoints):
    environment = {"PAXOSKV_ENDPOINTS": ",".join(endpoints), "PAXOSKV_TIMEOUT": "60"}
    with tempfile.TemporaryDirectory() as folder:
        for line in COMMANDS:
            arguments = [word.format(folder=folder) for word in line.split()]
            result = CliRunner().invoke(main, [*arguments, "--json"], env=environment)
            if line != "health":  # A busy machine can make a cluster degraded.
                yield f"paxoskv {line} exits with {result.exit_code}"
            printed = [json.loads(each) for each in result.stdout.splitlines()]
            yield from (f"paxoskv {line} prints {path}" for path in key_paths(printed))


def describe_http(address):
    opener, bodies = urllib.request.build_opener(urllib.request.ProxyHandler({})), {}
    for route in ROUTES:
        with opener.open(f"http://{address}{route}", timeout=60) as response:
            bodies[route] = response.read().decode()
            yield f"GET {route} returns {response.headers.get_content_type()}"
    for family in text_string_to_metric_families(bodies["/metrics"]):
        if family.name.startswith("paxoskv"):
            yield f"metric {family.name} is a {family.type}"
            yield from (f"metric {family.name} has label {name}" for each in family.samples for name in each.labels)


def describe_redis(address):
    with redis.Redis(*address, decode_responses=True) as client:
        client.response_callbacks.pop("COMMAND")
        yield from (f"Redis {name}" for name in client.execute_command("COMMAND", "LIST"))
        yield from (f"Redis INFO has {name}" for name in client.info())


if __name__ == "__main__":
    # Ask all nodes, because a Raft leader reports more than its followers.
    nodes = config.load(Path(sys.argv[1])).nodes.values()
    facts = set(describe_commands([str(node.client) for node in nodes]))
    for node in nodes:
        facts.update(describe_http(http_address(node)), describe_redis(node.client))
    print(*sorted(facts), sep="\n")
