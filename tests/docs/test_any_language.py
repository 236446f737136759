"""Runs docs/guides/any-language.md. test_recipes_under_faults.py has its lock."""

import os
import re
import subprocess
import sys
import urllib.request

from harness.examples import commands, split_console
from harness.manual import example, read_page
from harness.monitoring import require_program
from harness.node_clients import with_ioredis
from harness.processes import started
from harness.waiting import TIMEOUT_S

from paxoskv.gateway.listeners import default_places
from paxoskv.tools.local.launcher import free_base_port, free_ports

GUIDE = "docs/guides/any-language.md"


def test_the_page_names_the_default_listeners():
    for place in (*default_places(has_login=False), *default_places(has_login=True)):
        assert str(place) in read_page(GUIDE)


def test_the_examples_freeze_each_node_and_lose_nothing(tmp_path):
    def moved(text):
        text = re.sub(r"\b740(\d)\b", lambda found: str(base + int(found[1])), text)
        return text.replace("6379", str(redis)).replace("8080", str(api))

    def run(command, program, folder):
        return subprocess.check_output(command, input=moved(program), cwd=folder, text=True, timeout=TIMEOUT_S)

    require_program("curl", "curl")
    require_program("redis-cli", "redis-tools")
    node, project, base = require_program("node", "nodejs"), with_ioredis(tmp_path), free_base_port(3)
    start_cluster, start_gateway = commands(example(GUIDE, "paxoskv cluster"))
    variables = os.environ | {"PAXOSKV_BASE_PORT": str(base)}
    python = [sys.executable, "-m"]
    with started([*python, *start_cluster.split()], cwd=tmp_path, env=variables, stdout=subprocess.PIPE) as cluster:
        assert any("all 3 nodes ready" in line for line in cluster.stdout)
        redis, api, monitoring = free_ports(3)
        for name, port in {"REDIS": redis, "API": api, "HTTP": monitoring}.items():
            variables[f"PAXOSKV_GATEWAY_LISTEN_{name}"] = f"127.0.0.1:{port}"
        with started([*python, *moved(start_gateway).split()], env=variables, stderr=subprocess.PIPE) as gateway:
            assert any("event=ready" in line for line in gateway.stderr)

            script, shown = split_console(example(GUIDE, "SET greeting"))
            assert run(["bash", "-e"], script, tmp_path).splitlines() == shown

            printed = run([node, "--input-type=module"], example(GUIDE, "SIGSTOP"), project)
            sent, stored = re.fullmatch(r"sent (\d+), stored (\d+), slowest \d+ ms\n", printed).groups()
            assert sent == stored != "0"

            with urllib.request.urlopen(f"http://127.0.0.1:{monitoring}/metrics") as response:
                served = set(re.findall(r"# TYPE (paxoskv_\w+)", response.read().decode()))
            assert served == set(re.findall(r"`(paxoskv_gateway_\w+)`", read_page(GUIDE)))
            gateway.terminate()
            assert gateway.wait(TIMEOUT_S) == 0
        cluster.terminate()
