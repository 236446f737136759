"""Follows the systemd section of docs/guides/deploy.md on Debian, and then the units of docs/guides/hosts.md.

paxoskv-0 is the emulated machine. Its two peers are plain processes on the host, because three emulated machines would
be too slow. The tests share the machine and run in order, as an operator would work.
"""

import contextlib
import re
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from harness.deployment import BIN, DEPLOY, START_UNITS
from harness.examples import commands
from harness.manual import example, read_page
from machine.clients import connect, wait_for_reply
from machine.image import CLONE, SET_UP
from machine.qemu import ADDRESSES, NAMES, WAIT_S_MAX, Machine, running, wait_for

GUIDE = "docs/guides/deploy.md"
HOSTS_GUIDE = "docs/guides/hosts.md"
CONFIG = "/etc/paxoskv/cluster.toml"
HOLD_S = 40
"""How long a node that waits to stop must stay. That is longer than it waits once it has no quorum."""
HEALTH, WARNINGS = (
    re.search(rf"`({start}[^`]*)`", read_page(GUIDE).partition("## With systemd")[2])[1]
    for start in ("paxoskv health", "journalctl ")
)


def follow(machine, lines):
    for line in lines:
        machine.run(f"cd {CLONE} && {line}")


def show(machine, unit, *properties):
    output = machine.run(f"systemctl show {unit} --property={','.join(properties)}")
    shown = dict(line.split("=", 1) for line in output.splitlines())
    return tuple(shown[name] for name in properties)


def find_node(machine, port):
    """Return the pid of the node that listens on a client port, or None."""
    found = re.search(r"pid=(\d+)", machine.run(f"ss --listening --tcp --numeric --processes 'sport = :{port}'"))
    return found and found[1]


class Peers(contextlib.ExitStack):
    """The other machines' nodes, and the operator's commands that need not run under emulation."""

    def __init__(self, directory):
        super().__init__()
        self.directory, self.processes = directory, []
        self.config = directory / "cluster.toml"
        (directory / "hosts").write_text("".join(f"{address} {name}\n" for name, address in ADDRESSES.items()))

    def _command(self, *arguments):
        with_hosts = ["unshare", "--mount", "sh", "-c", 'mount --bind hosts /etc/hosts && exec "$@"', "sh"]
        return [*with_hosts, BIN / "paxoskv", *arguments, "--config", self.config]

    def start(self, name, port=7401):
        serve = ["serve", "--node", f"{name}:{port}", "--data", f"{name}-{port}"]
        serve += ["--listen-http", f"{ADDRESSES[name]}:{port + 200}"]
        log = self.enter_context((self.directory / f"{name}-{port}.log").open("w"))
        self.processes.append(self.enter_context(running(*self._command(*serve), cwd=self.directory, stderr=log)))

    def run(self, *arguments):
        command = self._command(*arguments, "--timeout", str(WAIT_S_MAX))
        subprocess.run(command, cwd=self.directory, stdin=subprocess.DEVNULL, timeout=WAIT_S_MAX, check=True)

    @contextlib.contextmanager
    def frozen(self, count=1):
        for process in self.processes[:count]:
            process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            for process in self.processes[:count]:
                process.send_signal(signal.SIGCONT)


@pytest.fixture(scope="module")
def peers(tmp_path_factory):
    with Peers(tmp_path_factory.mktemp("systemd")) as peers:
        yield peers


@pytest.fixture(scope="module")
def machine(image, peers):
    with Machine(image, peers.directory) as machine:
        machine.boot()
        assert machine.run("getent hosts paxoskv-0").startswith("127.0.1.1 ")
        follow(machine, SET_UP)
        # There is no DNS, so the guide asks for the real address.
        machine.run("echo 10.0.2.100 paxoskv-0 >>/etc/hosts")
        follow(machine, commands(example(GUIDE, "paxoskv-2 --insecure")))

        peers.config.write_text(machine.run(f"cat {CLONE}/cluster.toml"))
        for name in NAMES[1:]:
            peers.start(name)

        follow(machine, commands(example(GUIDE, "systemctl enable --now paxoskv")))
        wait_for_reply("SET", "greeting", "hello")
        yield machine


def test_the_node_listens_on_its_network_address(machine):
    # qemu forwards the host's connections to 10.0.2.100.
    assert wait_for_reply("GET", "greeting") == b"hello"
    assert "127.0.1.1" not in machine.run("getent ahosts paxoskv-0")
    assert {"10.0.2.100:7401", "10.0.2.100:7501"} <= set(machine.run("ss --listening --tcp --numeric").split())


def test_health_answers_on_the_nodes_own_host(machine):
    machine.run("command -v paxoskv")
    wait_for(lambda: "3 of 3 nodes available" in machine.run(HEALTH))


def test_the_journal_separates_warnings_from_other_lines(machine):
    warnings = machine.run(WARNINGS)
    assert "listening beyond loopback" in warnings
    assert " info node=" not in warnings
    assert " info node=" in machine.run("journalctl -u paxoskv")


def test_a_stop_is_clean_and_finishes_the_scripts_in_flight(machine):
    script = "for i = 1, 5e5 do end return redis.call('incr', KEYS[1])"
    wait_for_reply("EVAL", script, 1, "warm-up")
    replies = []

    def run_scripts():
        with connect() as client, contextlib.suppress(redis.ConnectionError):
            while True:
                try:
                    replies.append(client.eval(script, 1, "counter"))
                except redis.ResponseError as error:
                    replies.append(str(error))

    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(run_scripts) for _ in range(2)]
        try:
            wait_for(lambda: sum(isinstance(reply, int) for reply in replies) >= 4)
        finally:
            # On a busy host, an emulated script can time out while it waits for the worker, even without a stop.
            earlier = len(replies)
            machine.run("systemctl stop paxoskv")
    for client in clients:
        client.result()
    state = show(machine, "paxoskv", "ActiveState", "Result", "ExecMainStatus")
    machine.run("systemctl start paxoskv")

    assert state == ("inactive", "success", "0")
    assert [reply for reply in replies[:earlier] if "worker" in str(reply) and "is busy" not in str(reply)] == []
    assert [reply for reply in replies[earlier:] if "worker" in str(reply)] == []
    assert int(wait_for_reply("GET", "counter")) >= max(reply for reply in replies if isinstance(reply, int))


def test_the_supervisor_restarts_a_killed_node(machine):
    [supervisor] = show(machine, "paxoskv", "MainPID")
    machine.run(f"kill -KILL $(cat /proc/{supervisor}/task/{supervisor}/children)")
    wait_for(lambda: "node restarts" in machine.run(WARNINGS))
    assert wait_for_reply("GET", "greeting") == b"hello"
    assert show(machine, "paxoskv", "MainPID") == (supervisor,)


def test_systemd_restarts_a_killed_supervisor(machine):
    machine.run("systemctl kill --kill-whom=main --signal=KILL paxoskv")
    wait_for(lambda: show(machine, "paxoskv", "ActiveState", "NRestarts") == ("active", "1"))
    assert wait_for_reply("GET", "greeting") == b"hello"


def test_a_restart_returns_when_the_node_can_stand_in_for_the_next_one(machine, peers):
    machine.run("systemctl restart paxoskv")
    with peers.frozen(), connect() as client:
        assert client.set("restarted", "yes")
    assert show(machine, "paxoskv", "StatusText") == ("started",)


def test_a_restart_returns_although_the_other_nodes_do_not_answer(machine, peers):
    with peers.frozen(2):
        machine.run("systemctl restart paxoskv")
        assert show(machine, "paxoskv", "StatusText")[0].startswith("started with a problem")
    assert wait_for_reply("GET", "greeting") == b"hello"


def test_the_node_returns_from_a_restart_with_an_invalid_file(machine):
    machine.run(f"cp {CONFIG} /root/good.toml && echo '[[' >>{CONFIG}")
    try:
        machine.run(f"paxoskv config check --config {CONFIG}; test $? = 2")
        machine.run("systemctl restart paxoskv")
        assert show(machine, "paxoskv", "StatusText")[0].startswith("started with a problem")
        assert wait_for_reply("GET", "greeting") == b"hello"
        assert "cluster.toml not used" in machine.run(WARNINGS)
        wait_for(lambda: "config-not-used" in machine.run(f"{HEALTH} --json"))
    finally:
        machine.run(f"cp /root/good.toml {CONFIG}")


def test_a_restart_fails_if_the_peers_refuse_the_node(machine):
    drop_in = "/etc/systemd/system/paxoskv.service.d"
    machine.run(f"cp {CONFIG} /root/good.toml && printf '[limits]\\nkey_bytes_max = 2000\\n' >>{CONFIG}")
    # The emulated machine has a much longer limit than systemd's default.
    machine.run(f"mkdir -p {drop_in} && printf '[Service]\\nTimeoutStartSec=90\\n' >{drop_in}/limit.conf")
    machine.run("systemctl daemon-reload && ! systemctl restart paxoskv")
    assert "event=refused" in machine.run(WARNINGS)
    machine.run(f"cp /root/good.toml {CONFIG} && rm {drop_in}/limit.conf")
    machine.run("systemctl daemon-reload && systemctl restart paxoskv")


def test_systemd_restarts_a_node_and_a_gateway_after_sighup(machine):
    header = (DEPLOY / "paxoskv-gateway.service").read_text().replace("APPLICATION_USER", "root")
    header = re.sub(r"(?<=PAXOSKV_ENDPOINTS=)\S+", "paxoskv-0:7401", header)
    follow(machine, re.findall(r"^#   (.*)", header, re.MULTILINE))
    for unit in ("paxoskv", "paxoskv-gateway"):
        machine.run("test -S /run/paxoskv-gateway/redis.sock")
        machine.run(f"systemctl kill --kill-whom=main --signal=HUP {unit}")
        wait_for(lambda unit=unit: show(machine, unit, "ActiveState", "NRestarts") == ("active", "1"))
    machine.run("systemctl disable --now paxoskv-gateway")
    assert wait_for_reply("GET", "greeting") == b"hello"


def test_a_restart_waits_for_a_node_that_is_down(machine, peers):
    [before] = show(machine, "paxoskv", "MainPID")
    with peers.frozen():
        machine.run("systemctl restart --no-block paxoskv")
        time.sleep(HOLD_S)
        assert show(machine, "paxoskv", "ActiveState", "MainPID") == ("deactivating", before)
        assert wait_for_reply("SET", "waiting", "yes")
    wait_for(lambda: show(machine, "paxoskv", "ActiveState") == ("active",))
    assert show(machine, "paxoskv", "TimeoutStopUSec") == ("1h",)


def test_the_guides_commands_stop_the_node_although_that_costs_the_quorum(machine, peers):
    with peers.frozen():
        follow(machine, commands(example(GUIDE, "--signal=SIGINT")))
    assert show(machine, "paxoskv", "ActiveState", "Result") == ("inactive", "success")
    machine.run("systemctl start paxoskv")
    assert wait_for_reply("GET", "greeting") == b"hello"


def test_the_node_moves_to_another_volume_only_with_its_data(machine):
    assert "overrides" not in machine.run(WARNINGS)
    machine.run("sed -i 's|/var/lib/paxoskv|/mnt/ssd/paxoskv|' /etc/paxoskv/cluster.toml && systemctl restart paxoskv")
    assert wait_for_reply("GET", "greeting") == b"hello"
    assert "overrides data = '/mnt/ssd/paxoskv/data'" in machine.run(WARNINGS)

    install_drop_in = commands(example(GUIDE, "RequiresMountsFor"))
    follow(machine, install_drop_in)
    machine.run("! systemctl restart paxoskv")
    wait_for(lambda: show(machine, "paxoskv", "ActiveState", "ExecMainStatus") == ("failed", "3"))
    machine.run("rm -r /mnt/ssd /etc/systemd/system/paxoskv.service.d/local.conf")
    machine.run("systemctl daemon-reload && systemctl start paxoskv")

    follow(machine, commands(example(GUIDE, "install -d")))
    wait_for_reply("SET", "copied", "twice")
    follow(machine, [*commands(example(GUIDE, "mv -T")), *install_drop_in, "systemctl start paxoskv"])
    assert wait_for_reply("GET", "copied") == b"twice"
    assert wait_for_reply("GET", "greeting") == b"hello"
    assert machine.run(WARNINGS).count("overrides") == 2


def test_the_node_starts_at_boot_with_a_qualified_host_name(machine):
    machine.run("echo paxoskv-0.example.test >/etc/hostname")
    machine.reboot()
    assert "PAXOSKV_NODE=paxoskv-0.example.test" in machine.run("systemctl show paxoskv --property=Environment")
    assert wait_for_reply("GET", "greeting") == b"hello"


def test_a_node_with_a_damaged_directory_stays_down_and_logs_the_error(machine):
    machine.run("systemctl stop paxoskv && cp --archive /mnt/ssd/paxoskv/data /root/intact")
    machine.run("truncate --size 0 /mnt/ssd/paxoskv/data/paxoskv.db")
    machine.run("! systemctl start paxoskv")
    wait_for(lambda: show(machine, "paxoskv", "ExecMainStatus") == ("3",))
    # A unit that is about to be restarted is "activating".
    wait_for(lambda: show(machine, "paxoskv", "ActiveState", "SubState", "NRestarts") == ("failed", "failed", "0"))
    wait_for(lambda: "/mnt/ssd/paxoskv/data/paxoskv.db" in machine.run("journalctl -u paxoskv -p err"))
    machine.run("rm -r /mnt/ssd/paxoskv/data && mv /root/intact /mnt/ssd/paxoskv/data && systemctl start paxoskv")
    assert wait_for_reply("GET", "greeting") == b"hello"


def test_an_edit_adds_a_node_after_the_temporary_directories_were_cleaned(machine, peers):
    [supervisor], first = show(machine, "paxoskv", "MainPID"), wait_for(lambda: find_node(machine, 7401))
    # These are the service's private directories, as systemd-tmpfiles leaves them after some weeks.
    machine.run(f"find /proc/{supervisor}/root/tmp/ /proc/{supervisor}/root/var/tmp/ -mindepth 1 -delete")
    peers.config.write_text(machine.run(f"cat {CONFIG}"))
    peers.run("config", "set-nodes-per-host", "2")
    machine.write(f"{CONFIG}.new", peers.config.read_text())
    machine.run(f"chmod 644 {CONFIG}.new && mv {CONFIG}.new {CONFIG}")
    for name in NAMES[1:]:
        peers.start(name, 7402)
    wait_for(lambda: find_node(machine, 7402))
    peers.run("member", "apply")
    assert wait_for_reply("GET", "greeting", port=7402) == b"hello"
    assert (*show(machine, "paxoskv", "MainPID"), find_node(machine, 7401)) == (supervisor, first)


def test_a_node_that_the_kernel_kills_for_lack_of_memory_is_restarted_alone(machine):
    [supervisor] = show(machine, "paxoskv", "MainPID")
    first, victim = find_node(machine, 7401), find_node(machine, 7402)
    assert None not in (first, victim)
    # This runs the emulated kernel's OOM killer once.
    machine.run(f"echo 1000 >/proc/{victim}/oom_score_adj && echo f >/proc/sysrq-trigger")
    wait_for(lambda: "killed by the OOM killer" in machine.run("journalctl -u paxoskv"))
    wait_for(lambda: find_node(machine, 7402) not in (None, victim))
    assert wait_for_reply("GET", "greeting", port=7402) == b"hello"
    assert show(machine, "paxoskv", "ActiveState", "MainPID") == ("active", supervisor)
    assert find_node(machine, 7401) == first


def test_a_start_completes_with_a_refused_node_beside_one_that_serves(machine):
    machine.run("systemctl stop paxoskv && rm -r /mnt/ssd/paxoskv/7402")
    machine.run("systemctl start paxoskv")
    # The time limit for a start no longer applies to a unit that is active.
    state, restarts, status, run = show(machine, "paxoskv", "ActiveState", "NRestarts", "StatusText", "InvocationID")
    assert (state, restarts) == ("active", "0")
    assert status.startswith("started with a problem: the node on port 7402 is refused")
    assert wait_for_reply("GET", "greeting") == b"hello"
    assert show(machine, "paxoskv", "ActiveState", "InvocationID") == ("active", run)


def test_the_target_and_then_one_unit_start_and_stop_several_nodes(machine, peers):
    peers.close()
    machine.run(f"systemctl disable --now paxoskv && rm {CLONE}/cluster.toml")
    [create] = commands(example(HOSTS_GUIDE, "config create"))
    follow(machine, [create.replace("host-a host-b host-c", " ".join(NAMES)).replace("--tls", "--insecure")])
    follow(machine, commands(START_UNITS))
    ports = (7401, 7402, 7403)
    for port in ports:
        assert wait_for_reply("PING", port=port)

    machine.run("systemctl restart 'paxoskv@*'")
    for port in ports:
        with connect(port) as client:
            assert client.ping()

    machine.run("systemctl stop paxoskv.target")
    for port in ports:
        assert show(machine, f"paxoskv@{port}", "ActiveState", "Result") == ("inactive", "success")
        machine.run(f"test -s /var/lib/paxoskv/{port}/paxoskv.db")

    machine.run("rm -r /etc/systemd/system/paxoskv.service.d")
    follow(machine, commands(example(HOSTS_GUIDE, "systemctl disable --now")))
    for port in ports:
        with connect(port) as client:
            assert client.ping()
    machine.run("systemctl stop paxoskv")
    assert show(machine, "paxoskv", "ActiveState", "Result") == ("inactive", "success")
    assert machine.run("ls -d /var/lib/paxoskv/data || true").startswith("ls: ")
