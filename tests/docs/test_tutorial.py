"""Follows the tutorial in one shell, from the start of the cluster to the clean-up."""

import contextlib
import os
import re
import subprocess
import sys
import time

from harness.examples import VARIABLES, with_long_timeouts, without_disk_warnings
from harness.manual import read_page

from paxoskv.tools.local.launcher import free_base_port

WAIT_S = 60
END = "end of command, status "
BLOCK = re.compile(r"^(?:<!-- (\S+) -->\n)?```(python|console)\n(.*?)^```$", re.M | re.S)
STEP = re.compile(r"^\$ (.+)\n((?:(?!\$ ).*\n)*)", re.M)
# These only look at the state. Like a reader, the test repeats them until the background processes have caught up.
REPEATABLE = ("cat cluster.log", "wc ", "paxoskv get ", "paxoskv scan ", "paxoskv health")
# What differs between runs. Everything else must be printed as shown, apart from white space.
VARYING = {
    r"pid \d+": "pid PID",
    r"\b\d{7,}\b": "VERSION",
    r"(took|read in|checked in) [\d.]+": r"\1 TIME",
    r"(?m)^bash: .* Killed .*$": "",
}


def normalize(output):
    output = without_disk_warnings(output)
    for pattern, replacement in VARYING.items():
        output = re.sub(pattern, replacement, output)
    return " ".join(output.split())


def matches(output, shown):
    return re.fullmatch(".*".join(map(re.escape, normalize(shown).split("..."))), normalize(output)) is not None


@contextlib.contextmanager
def shell(folder, **variables):
    """Yield a function that runs a command in one long-lived shell, and returns its output and exit status."""
    path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
    environment = os.environ | VARIABLES | variables | {"PATH": path}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(["bash"], cwd=folder, env=environment, text=True, **pipes) as bash:

        def run(command):
            print(f"{{ {command}\n}} </dev/null; printf '\\n{END}%d\\n' $?", file=bash.stdin, flush=True)
            output = ""
            while not (line := bash.stdout.readline()).startswith(END):
                assert line, f"the shell exited after printing: {output}"
                output += line
            return output, int(line.removeprefix(END))

        # After a failure, leave no paused node and no background job behind.
        run("trap 'kill -CONT $NODE2; kill $(jobs -p); wait' EXIT")
        try:
            yield run
        finally:
            bash.communicate(timeout=WAIT_S)


def follow_step(run, command, shown):
    deadline = time.monotonic() + WAIT_S
    output, status = run(command)
    while command.startswith(REPEATABLE) and not matches(output, shown) and time.monotonic() < deadline:
        time.sleep(0.3)
        output, status = run(command)
    assert matches(output, shown), f"$ {command}\n{output}\nThe tutorial shows:\n{shown}"
    assert status == (1 if re.search("condition-failed|NOT linearizable", shown) else 0), command


def test_the_tutorial_works_as_shown(tmp_path):
    base = free_base_port(3)
    page = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(int(port[0]) - 7400 + base), read_page("docs/tutorial.md"))
    with shell(tmp_path, PAXOSKV_BASE_PORT=str(base)) as run:
        for name, language, text in BLOCK.findall(page):
            if language == "python":
                # The test waits for the lease of worker b to expire.
                program = with_long_timeouts(text).replace("lease(ttl=60)", 'lease(ttl=10 if name == "b" else 60)')
                (tmp_path / name).write_text(program)
            else:
                for command, shown in STEP.findall(text):
                    follow_step(run, command, shown)
        assert run("jobs -r")[0].strip() == ""

    numbers, orders, _ = zip(*(line.split(",") for line in (tmp_path / "ledger.csv").read_text().split()), strict=True)
    assert list(map(int, numbers)) == list(range(1, 42))
    assert set(orders) == {f"orders/{order}" for order in ["sample", *range(1, 41)]}
    assert (tmp_path / "report.html").exists()
