"""Follows the tutorial in one shell, from the start of the cluster to the clean-up."""

import asyncio
import contextlib
import os
import re
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest
from harness.examples import VARIABLES, with_long_timeouts, without_disk_warnings
from harness.manual import read_page

from paxoskv.testing import simulate
from paxoskv.tools.local.launcher import free_base_port

PAGE = "docs/tutorial.md"
WAIT_S = 60
END = "end of command, status "
BLOCK = re.compile(r"^(?:<!-- (\S+) -->\n)?```(python|console)\n(.*?)^```$", re.M | re.S)
STEP = re.compile(r"^\$ (.+)\n((?:(?!\$ ).*\n)*)", re.M)
# These only look at the state. Like a reader, the test repeats them until the background processes have caught up.
REPEATABLE = (
    "cat cluster.log",
    "cat raft.log",
    "wc ",
    "paxoskv get ",
    "paxoskv scan ",
    "paxoskv health",
    "paxoskv status",
)
# What differs between runs. Everything else must be printed as shown, apart from white space.
VARYING = {
    r"pid \d+": "pid PID",
    r"\b\d{7,}\b": "VERSION",
    r"(took|read in|checked in) [\d.]+": r"\1 TIME",
    r"(?m)^bash: .* Killed .*$": "",
    # On a busy machine, a client may leave its node before the freeze. `check_freeze` checks these lines instead.
    r"(\S+ answered \d+ calls\n)+": "ANSWERS ",
    r"\d+ resent": "N resent",
    r"froze node \d": "froze node N",
    r"(?m)^\W+role(\W+follower)*\W+leader(\W+follower)*\W+$": "ONE LEADER",
}
READY = re.compile(r"^node (\d) ready: clients (\S+), .* pid (\d+)$", re.M)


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

        # After a failure, leave no frozen node and no background job behind.
        run("""trap 'kill -CONT $(sed -n "s/^node . ready.* pid //p" *.log); kill $(jobs -p); wait' EXIT""")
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
    return output


def count_answers(output):
    return Counter({address: int(count) for address, count in re.findall(r"(\S+) answered (\d+) calls", output)})


def is_frozen(pid):
    return "\nState:\tT" in Path(f"/proc/{pid}/status").read_text()


def check_freeze(output, log):
    """Check that freeze.py has frozen the node that served most calls, and no other. Return its id and address."""
    before, named, after = re.split(r"froze node (\d)", output)
    before, after = count_answers(before), count_answers(after)
    [(node, address)] = [(node, address) for node, address, pid in READY.findall(log) if is_frozen(pid)]
    assert node == named
    assert before[address] == max(before.values()), output
    assert before.total() == after.total() == 40, output
    return node, address


def with_node_down(shown, node, address):
    """Adapt the output of `health` to a run in which the busy node was not node 1."""
    states = "".join(f"node {each}: {'down' if each == node else 'ok'}\n" for each in "123")
    shown = shown.replace("node 1: down\nnode 2: ok\nnode 3: ok\n", states)
    return re.sub(r"node 1( is down or unreachable \()[\d.]+:\d+", rf"node {node}\g<1>{address}", shown)


def test_the_tutorial_works_as_shown(tmp_path):
    base = free_base_port(13)  # The Raft cluster's ports are ten above those of the first cluster.
    page = re.sub(r"(127\.0\.0\.1:|--base-port )(\d+)", lambda m: f"{m[1]}{int(m[2]) - 7400 + base}", read_page(PAGE))
    frozen = {}
    with shell(tmp_path, PAXOSKV_BASE_PORT=str(base)) as run:
        for name, language, text in BLOCK.findall(page):
            if language == "python":
                # The test waits for the lease of worker b to expire.
                program = with_long_timeouts(text).replace("lease(ttl=60)", 'lease(ttl=10 if name == "b" else 60)')
                (tmp_path / name).write_text(program.replace("on_call=", "timeout=60, on_call="))
            else:
                for command, shown in STEP.findall(text):
                    expected = with_node_down(shown, *frozen["cluster.log"]) if frozen else shown
                    output = follow_step(run, command, expected)
                    if "freeze.py" in command:
                        log = command.split()[-1]
                        frozen[log] = check_freeze(output, (tmp_path / log).read_text())
        assert list(frozen) == ["cluster.log", "raft.log"]
        assert run("jobs -r")[0].strip() == ""

    numbers, orders, _ = zip(*(line.split(",") for line in (tmp_path / "ledger.csv").read_text().split()), strict=True)
    assert list(map(int, numbers)) == list(range(1, 62))
    assert set(orders) == {f"orders/{order}" for order in ["sample", *range(1, 61)]}
    assert (tmp_path / "report.html").exists()


@pytest.mark.parametrize("seed", range(3))
def test_the_freeze_causes_the_failover_that_the_tutorial_describes(seed):
    """The calls of freeze.py in virtual time, where no stall of the machine can change the route or the durations."""
    slowest_s = {}

    async def place_orders(kv, calls):
        calls.clear()
        for _ in range(20):
            await kv.put(f"orders/{(await kv.incr('last-order')).value}", "coffee")
        return {call.node for call in calls}

    async def freeze_the_busy_node(cluster):
        calls = []
        await asyncio.sleep(2)
        async with cluster.connect(on_call=calls.append) as kv:
            [busy] = await place_orders(kv, calls)
            cluster.pause(cluster.endpoints.index(busy) + 1)
            successors = await place_orders(kv, calls)
        assert busy not in successors
        assert calls[0].attempts > 1
        if mode == "paxos":
            # With slow disks, the first call may be hedged a second time, and node 3 may answer it.
            assert [busy, *{call.node for call in calls[1:]}] == list(cluster.endpoints[:2])
            assert [call.attempts for call in calls[1:]] == [1] * 39
        slowest_s[mode] = max(call.duration for call in calls)

    for mode in ("paxos", "raft"):
        simulate(freeze_the_busy_node, seeds=[seed], faults=False, mode=mode)
    assert slowest_s["paxos"] < slowest_s["raft"]
