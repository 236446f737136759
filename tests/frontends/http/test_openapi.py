"""The OpenAPI document is valid, and a real node or gateway answers generated requests as it says."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from harness.gateways import GatewayCluster
from harness.http_api import address_of

from paxoskv.frontends.http.schema import ROUTES, openapi_document
from paxoskv.tools.local.launcher import LocalCluster
from paxoskv.wire.transaction_json import OPS

pytestmark = pytest.mark.cluster("paxos", "gateway", private=True, nodes=1, api=True)

EXCLUDED_CHECKS = {
    "positive_data_acceptance": "a schema cannot say that wait needs changed_from, or that ttl excludes keep_ttl",
}
# Only well-formed values are replaced, so that a request that is meant to be invalid stays so.
HOOKS = r"""
import re, time, uuid
import schemathesis

def is_duration(value):
    return re.fullmatch(r"[0-9]{1,9}(\.[0-9]+)?(ms|s|m|h|d)?", str(value))

@schemathesis.hook
def before_call(context, case, kwargs):
    query, headers = case.query or {}, case.headers or {}
    if "changed_from" in query and is_duration(query.get("wait", "60")):
        query["wait"] = "1ms"
    if case.path.startswith("/v1/lock/") and is_duration(query.get("wait", "60")):
        case.query = query | {"wait": "0"}
    # A tiny timeout rightly gets 500 or 503.
    if is_duration(query.get("timeout")):
        query["timeout"] = "30s"
    # So does an id whose timestamp is far from the present.
    if re.fullmatch(r"[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f-]{17}", str(headers.get("Idempotency-Key"))):
        digits = f"{time.time_ns() // 10**6:012x}7{uuid.uuid4().hex[13:]}"
        headers["Idempotency-Key"] = str(uuid.UUID(digits))
"""
CLIENT = """
import io, sys
sys.path.insert(0, ".")  # The compiled build's tests set PYTHONSAFEPATH.
from generated import Client
from generated.api.default import get, id, put, txn
from generated.models import Action, Op
from generated.types import File

client = Client(sys.argv[1], raise_on_unexpected_status=True, httpx_args={"trust_env": False})
key = "generated/a b"
version = put.sync_detailed(key, client=client, body=File(io.BytesIO(b"1")), keep_ttl=True).headers["Paxoskv-Version"]
actions = [
    Action(Op.CHECK, key=key, version=version),
    Action(Op.INCR, key=key, by=2),
    Action(Op.APPEND, key=key, suffix="0"),
    Action(Op.CAS, key=key, expected="30", value_base64="/w==", keep_ttl=True),
    Action(Op.SWAP, key=key, value="text"),
    Action(Op.EXPIRE, key=key, ttl="1h"),
    Action(Op.PERSIST, key=key),
    Action(Op.GET, key=key),
    Action(Op.DELETE, key=key),
    Action(Op.GET, key=key),
    Action(Op.PUT, key=key, value="last", ttl=600),
]
results = txn.sync(client=client, body=actions, idempotency_key=id.sync(client=client)).results
assert [results[1].value, results[2].length, results[4].value_base64] == [3, 2, "/w=="]
assert [(results[each].value, results[each].found) for each in (7, 9)] == [("text", True), (None, False)]
assert get.sync(key, client=client).payload.read() == b"last"
error = txn.sync(client=client, body=actions)
assert (error.error, error.action, error.key) == ("condition-failed", 0, key)
assert not any(each.additional_properties for each in [*results, error]), "a field is not in the document"
print(*[each.op for each in results])
"""


@pytest.fixture
def url(cluster: LocalCluster) -> str:
    return f"http://{address_of(cluster)}/v1/openapi.json"


@pytest.fixture
def served(cluster: LocalCluster) -> set[str]:
    """The routes that the server must describe. Only a gateway has locks."""
    routes = {f"{method} {path}" for path, routes in ROUTES.items() for method in routes}
    return routes if isinstance(cluster, GatewayCluster) else routes - {"POST /v1/lock/{key}"}


def test_the_document_is_valid_and_has_every_route(url: str, served: set[str]) -> None:
    import schemathesis  # It is slow to import, and every run collects this file.

    schema = schemathesis.openapi.from_url(url)
    schema.validate()
    # schemathesis leaves out the route from which it has read the document.
    assert {each.ok().label for each in schema.get_all_operations()} | {"GET /v1/openapi.json"} == served


def test_a_generated_client_runs_every_action_and_reads_its_result(
    cluster: LocalCluster, url: str, tmp_path: Path
) -> None:
    def run(*arguments: str) -> str:
        done = subprocess.run([sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True, timeout=200)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    (tmp_path / "openapi.json").write_text(json.dumps(openapi_document(isinstance(cluster, GatewayCluster))))
    (tmp_path / "config.json").write_text('{"post_hooks": []}')  # They only format the code.
    options = ["--path=openapi.json", "--config=config.json", "--meta=none", "--output-path=generated"]
    run("-m", "openapi_python_client", "generate", "--fail-on-warning", *options)
    assert set(run("-c", CLIENT, url.removesuffix("/v1/openapi.json")).split()) == set(OPS)


def test_generated_requests_are_answered_as_documented(
    url: str, served: set[str], tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    (tmp_path / "hooks.py").write_text(HOOKS)
    command = [sys.executable, "-m", "schemathesis.cli", "run", url, "--no-color", "--request-timeout=40"]
    command += ["--seed=1", "--generation-database=none", "--max-examples=10", "--no-shrink"]
    command += ["--phases=examples,coverage,fuzzing", "--suppress-health-check=too_slow,filter_too_much"]
    command += ["--checks=all", f"--exclude-checks={','.join(EXCLUDED_CHECKS)}", "--continue-on-failure"]
    environment = os.environ | {"SCHEMATHESIS_HOOKS": "hooks", "NO_PROXY": "127.0.0.1"}
    # Hypothesis takes seconds to build its Unicode tables, so it shares them with the other tests.
    environment["HYPOTHESIS_STORAGE_DIRECTORY"] = str(pytestconfig.rootpath / ".hypothesis")
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"Tested: {len(served) - 1}" in done.stdout
