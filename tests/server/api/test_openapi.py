"""The OpenAPI document is valid, and a real node answers generated requests as it says."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from paxoskv.server.api.schema import ROUTES
from paxoskv.tools.local.launcher import LocalCluster, api_address

pytestmark = pytest.mark.cluster(private=True, nodes=1, api=True)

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
    # A tiny timeout rightly gets 500 or 503.
    if is_duration(query.get("timeout")):
        query["timeout"] = "30s"
    # So does an id whose timestamp is far from the present.
    if re.fullmatch(r"[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f-]{17}", str(headers.get("Idempotency-Key"))):
        digits = f"{time.time_ns() // 10**6:012x}7{uuid.uuid4().hex[13:]}"
        headers["Idempotency-Key"] = str(uuid.UUID(digits))
"""


@pytest.fixture
def url(cluster: LocalCluster) -> str:
    return f"http://{api_address(cluster.config.node(1))}/v1/openapi.json"


def test_the_document_is_valid_and_has_every_route(url: str) -> None:
    import schemathesis  # It is slow to import, and every run collects this file.

    schema = schemathesis.openapi.from_url(url)
    schema.validate()
    # schemathesis leaves out the route from which it has read the document.
    assert {each.ok().label for each in schema.get_all_operations()} | {"GET /v1/openapi.json"} == {
        f"{method} {path}" for path, routes in ROUTES.items() for method in routes
    }


def test_generated_requests_are_answered_as_documented(url: str, tmp_path: Path, pytestconfig: pytest.Config) -> None:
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
    assert f"Tested: {sum(map(len, ROUTES.values())) - 1}" in done.stdout
