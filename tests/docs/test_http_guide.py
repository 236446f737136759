"""Runs docs/guides/http.md with curl and Node.js."""

import os
import re
import signal
import subprocess
import sys

from harness.examples import commands, split_console, with_patient_calls
from harness.manual import code_blocks, example
from harness.monitoring import require_program
from harness.processes import started
from harness.waiting import eventually

import paxoskv.sync
from paxoskv.tools.local.launcher import free_base_port

GUIDE = "docs/guides/http.md"


def test_the_examples_print_what_the_page_shows(tmp_path):
    def run(command, program):
        program = re.sub(r"\b770(\d)\b", lambda found: str(base + 300 + int(found[1])), program)
        return subprocess.run(command, input=program, cwd=tmp_path, capture_output=True, text=True, check=True).stdout

    for program in ("curl", "jq"):
        require_program(program, program)
    node, base = [require_program("node", "nodejs"), "--input-type=module"], free_base_port(3)
    [start] = commands(example(GUIDE, "paxoskv cluster"))
    variables = os.environ | {"PAXOSKV_BASE_PORT": str(base)}
    with started(
        [sys.executable, "-m", *start.split()], cwd=tmp_path, env=variables, stdout=subprocess.PIPE
    ) as cluster:
        pids = [int(cluster.stdout.readline().split()[-1]) for _ in range(3)]
        assert any("all 3 nodes ready" in line for line in cluster.stdout)
        with paxoskv.sync.connect(f"127.0.0.1:{base + 1}") as kv:
            eventually(
                lambda: all(each["clock"]["known"] and "transactions" in each["features"] for each in kv.status())
            )

        script, shown = split_console("".join(code_blocks(GUIDE, "console")))
        assert run(["bash", "-e"], with_patient_calls(script)).splitlines() == shown

        program = with_patient_calls(example(GUIDE, "async function update"))
        assert run(node, program) == "Ada\n"
        os.kill(pids[0], signal.SIGKILL)
        assert run(node, program) == "Ada, Ada\n"
        cluster.terminate()
