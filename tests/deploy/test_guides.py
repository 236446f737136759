"""Runs the commands of the operations guides, as written, with the variables and paths of the files in deploy/.

`@follows` gives a test the commands that match a pattern in a guide, in the guide's order, and the test must run all of
them. A command that no test follows, and that is not in `NOT_RUN`, fails `test_every_command_is_run_or_exempt`.
The blocks that show output have their own tests, which tests/docs/test_every_example.py requires.
"""

import asyncio
import functools
import inspect
import re
import shutil
import subprocess
import sys

import pytest
from harness import members
from harness.deployment import DEPLOY, FOUNDERS, IMAGE_VARIABLES, Kubernetes, Systemd, image_command, run_compose
from harness.examples import commands
from harness.guides import COMMANDS
from harness.manual import example
from harness.monitoring import fetch, require_program
from harness.waiting import eventually

import paxoskv

NOT_RUN = {
    ("deploy", r"^make wheel$"): "takes minutes; `make test-compiled` runs it and tests the wheel",
    ("deploy", r"^micromamba create "): "installs from the network; `make test-machine` runs it",
    ("deploy", r"python3 -m venv "): "installs from the network; the tests use the package under test",
    ("deploy", r"/mnt/ssd|service\.d|daemon-reload"): "needs systemd's sandbox; `make test-machine` runs it",
    ("deploy", r"^useradd "): "changes the machine's users",
    ("scale", r"^chown "): "needs the user from useradd",
}
FOLLOWED = []
KUBERNETES = "docs/guides/kubernetes.md"
COMPOSE = "docs/guides/compose.md"


def matching(guide, pattern):
    return [command.text for command in COMMANDS if command.matches(guide, pattern)]


class Steps:
    """Hands out each group of commands by its name."""

    def __init__(self, groups):
        self._groups = groups
        self.unused = set(groups)

    def __getattr__(self, name):
        self.unused.discard(name)
        lines = matching(*self._groups[name])
        assert lines, f"no command matches {self._groups[name]}"
        return lines


def follows(**groups):
    """Pass `steps` to a test. Each group is a guide and a pattern."""
    FOLLOWED.extend(groups.values())

    def decorate(test):
        @functools.wraps(test)
        def run(**fixtures):
            test(steps := Steps(groups), **fixtures)
            assert not steps.unused

        run.__signature__ = inspect.Signature([*inspect.signature(test).parameters.values()][1:])
        return run

    return decorate


def test_every_command_is_run_or_exempt():
    claims = [*FOLLOWED, *NOT_RUN]
    unclaimed = [command for command in COMMANDS if not any(command.matches(*claim) for claim in claims)]
    assert [command for command in unclaimed if not command.shows_output] == []
    assert [claim for claim in claims if not matching(*claim)] == []


def with_client(hosts, action):
    async def run():
        names = {"tls": "PAXOSKV_TLS_CA", "user": "PAXOSKV_USER", "password": "PAXOSKV_PASSWORD"}
        options = {option: hosts.shell.get(name) for option, name in names.items()}
        async with paxoskv.connect(hosts.endpoints, timeout=60, **options) as kv:
            return await action(kv)

    return asyncio.run(run())


def settle(hosts, *ids):
    """Wait until exactly these members are up and active."""
    return with_client(hosts, lambda kv: members.settled(kv, *ids))


def wait_for_success(hosts, line, variables=None):
    """Repeat a command that only checks the cluster. One slow commit or heartbeat can make it fail."""
    eventually(lambda: hosts.spawn(0, line, variables).wait() == 0)


def write_keys(hosts):
    return with_client(hosts, lambda kv: members.write_keys(kv, 3))


def read_keys(hosts):
    return with_client(hosts, members.read_keys)


def start_local_cluster(hosts, line):
    process = hosts.start(0, line, stdout=subprocess.PIPE)
    assert any("PAXOSKV_ENDPOINTS=" in output or "client.env" in output for output in process.stdout)


@pytest.fixture
def hosts(hosts):
    """The working directory is a clone."""
    hosts.shell["PAXOSKV_BASE_PORT"] = str(hosts.base)
    (hosts.folder / "deploy").mkdir()
    for name in ("paxoskv.service", "paxoskv.sh"):
        shutil.copy(DEPLOY / name, hosts.folder / "deploy")
    hosts.write(0, str(hosts.folder / "cluster.toml"), (DEPLOY / "cluster.toml").read_text())
    return hosts


INSTALL = ("deploy", r"^(install|sed|systemctl enable) (?!.*(/mnt/|/certs/))")


def on_machine(hosts, host, lines):
    for line in lines:
        Systemd(hosts).run(line, host)


def install(hosts, lines, *machines):
    for host in machines:
        for name in ("/etc/systemd/system", "/usr/local/bin"):
            hosts.path(host, name).mkdir(parents=True)
        hosts.write(host, "/etc/hosts", f"127.0.0.1\tlocalhost\n127.0.1.1\tpaxoskv-{host}\n")
        on_machine(hosts, host, lines)


@follows(
    configure=("deploy", r"^paxoskv config .*--insecure"),
    install=INSTALL,
    put_aside=("replacement", r"^(systemctl stop|mv) "),
    replace=("replacement", r"^(printf|systemctl restart) "),
    restart=("scale", r"^systemctl restart "),
    add=("scale", r"^printf .*ADVERTISE"),
    tidy=("scale", r"^sed "),
    members=("scale", r"^paxoskv member (list|abort|set-replicas)"),
    remove=("scale", r"^paxoskv member remove 4"),
)
def test_systemd_machines_are_added_replaced_and_removed(steps, hosts, capfd):
    file = hosts.folder / "cluster.toml"
    file.unlink()
    hosts.run(*steps.configure, variables={})
    hosts.write(0, str(file), file.read_text())
    install(hosts, steps.install, 0, 1, 2, 3)
    assert hosts.exit_code(3) == 2
    assert hosts.path(0, "/etc/hosts").read_text() == "127.0.0.1\tlocalhost\n#127.0.1.1\tpaxoskv-0\n"
    settle(hosts, 1, 2, 3)
    hosts.write(0, "/usr/local/bin/paxoskv", hosts.path(0, "/usr/local/bin/paxoskv").read_text())
    wait_for_success(hosts, "/usr/local/bin/paxoskv health", variables={})
    expected = write_keys(hosts)
    on_machine(hosts, 3, steps.add + steps.restart[:1])
    settle(hosts, 1, 2, 3, 4)

    on_machine(hosts, 2, steps.put_aside)
    # As on a new machine, the service first runs with an empty directory under the old id.
    on_machine(hosts, 2, steps.restart[:1])
    eventually(hosts.path(2, "/var/lib/paxoskv/data/node.json").exists)
    on_machine(hosts, 2, steps.replace)
    settle(hosts, 1, 2, 4, 5)

    assert "--join is ignored" not in capfd.readouterr().err

    hosts.stop(2, 3)
    for host in (2, 3):
        variables = hosts.path(host, "/etc/paxoskv/paxoskv.env")
        variables.write_text(variables.read_text() + "PAXOSKV_USER=root\nPAXOSKV_PASSWORD=secret\n")
        on_machine(hosts, host, steps.tidy)
        assert all(line.startswith("PAXOSKV_ADVERTISE_") for line in variables.read_text().splitlines())
        on_machine(hosts, host, steps.restart[:1])
    hosts.wait_ready()
    settle(hosts, 1, 2, 4, 5)
    for line in steps.members + steps.remove:
        hosts.run(line)
    assert hosts.exit_code(3) == 0
    shutil.rmtree(hosts.path(3, "/var/lib/paxoskv/data"))
    on_machine(hosts, 3, steps.restart[:1])
    assert hosts.exit_code(3) == 2
    assert read_keys(hosts) == expected


@pytest.mark.skipif(sys.platform != "linux", reason="needs all of 127.0.0.0/8")
@follows(
    install=INSTALL,
    stop_now=("deploy", r"^systemctl (kill .*|stop paxoskv)$"),
    turn_off=("deploy", r"^echo PAXOSKV_STOP_WHEN_SAFE="),
)
def test_the_unit_does_not_stop_at_the_cost_of_a_quorum_unless_it_is_told_to(steps, hosts, capfd):
    # The gate tells hosts apart by their peer addresses.
    file, addresses = hosts.folder / "cluster.toml", (f"127.0.0.{host + 1}" for host in FOUNDERS)
    file.write_text(re.sub(r'(?<=peer = ")[^:]+', lambda _: next(addresses), file.read_text()))
    hosts.path(2, "/etc/paxoskv").mkdir(parents=True)
    on_machine(hosts, 2, steps.turn_off)
    install(hosts, steps.install, *FOUNDERS)
    settle(hosts, 1, 2, 3)
    hosts.stop(0)
    hosts.processes[1].terminate()
    eventually(lambda: "node 2 waits until it is safe to stop" in hosts.run("paxoskv health"))
    write_keys(hosts)
    on_machine(hosts, 1, steps.stop_now)
    hosts.stop(2)
    assert re.findall(r'node=(\d) event="stop allowed"', capfd.readouterr().err) == ["1"]


@follows(
    configure=("deploy", r"^paxoskv config .*--tls"),
    issue=("deploy", r"^paxoskv certs "),
    certificate=("deploy", r"^install .*/certs/"),
    install=INSTALL,
    log_in=("deploy", r"^export |^paxoskv user "),
)
def test_systemd_machines_start_with_tls_and_get_a_user(steps, hosts):
    file = hosts.folder / "cluster.toml"
    file.unlink()
    hosts.run(*steps.configure, variables={})
    hosts.write(0, str(file), file.read_text())
    hosts.run(*steps.issue)
    for host in FOUNDERS:
        [line] = steps.certificate
        hosts.run(line.replace("node-1", f"node-{host + 1}").replace("-o paxoskv ", ""), host)
    install(hosts, steps.install, *FOUNDERS)
    hosts.wait_ready()
    for line in steps.log_in:
        if line.startswith("export "):
            hosts.export(line.replace("...", "secret"))
        else:
            hosts.run(line, stdin="secret\n")
    wait_for_success(hosts, "paxoskv health")
    assert hosts.run("paxoskv user list") == "root  admin\n"


@follows(
    install=INSTALL,
    join=("scale", r"^paxoskv serve --join .*--zone"),
    serve_again=("scale", r"^paxoskv serve --data "),
    set_id=("scale", r"^echo PAXOSKV_NODE="),
    replace=("replacement", r"^paxoskv serve --join .*--replace"),
    admit=("replacement", r"^paxoskv member replace "),
    restart=("scale", r"^systemctl restart "),
)
@pytest.mark.parametrize("standby", [False, True])
def test_nodes_that_joined_from_a_shell_start_under_the_unit(steps, hosts, standby):
    [replace], [admit], [join], [serve_again] = steps.replace, steps.admit, steps.join, steps.serve_again
    install(hosts, steps.install, *FOUNDERS)
    settle(hosts, 1, 2, 3)
    expected = write_keys(hosts)
    hosts.stop(2)
    shutil.rmtree(hosts.path(2, "/var/lib/paxoskv"))
    hosts.start(2, replace.replace("--replace 3", "--standby") if standby else replace)
    if standby:
        wait_for_success(hosts, f"{admit} --dry-run")
    else:
        settle(hosts, 1, 2, 4)
    hosts.run(admit)
    hosts.start(3, join)
    settle(hosts, 1, 2, 4, 5)
    hosts.stop(3)
    hosts.start(3, f"{serve_again} --listen-http 127.0.0.1:7601")
    hosts.wait_ready(3)

    on_machine(hosts, 2, steps.restart[-1:])
    hosts.path(3, "/etc/paxoskv").mkdir(parents=True)
    on_machine(hosts, 3, [line.replace("=4", "=5") for line in steps.set_id])
    install(hosts, steps.install, 3)
    hosts.wait_ready()
    hosts.stop(0)
    settle(hosts, 2, 4, 5)
    assert read_keys(hosts) == expected


def test_pods_are_replaced_added_and_removed(hosts):
    def follow(block):
        for line in commands(block):
            kubernetes.run(line)

    kubernetes, replace = Kubernetes(hosts), example(KUBERNETES, "delete pvc data-paxoskv-2")
    follow(example(KUBERNETES, "PAXOSKV_INSECURE=1"))
    follow(example(KUBERNETES, "paxoskv-0 -- paxoskv health"))
    expected = write_keys(hosts)
    follow(replace)
    settle(hosts, 1, 2, 4)
    follow(example(KUBERNETES, "PAXOSKV_JOIN=paxoskv:7401"))
    follow(example(KUBERNETES, "--replicas=4"))
    settle(hosts, 1, 2, 4, 5)
    follow(replace.replace("paxoskv-2", "paxoskv-3"))
    settle(hosts, 1, 2, 4, 6)
    hosts.run("paxoskv member remove 6")
    assert hosts.exit_code(3) == 0
    for line in commands(example(KUBERNETES, "member remove"))[1:]:
        kubernetes.run(line)
    assert read_keys(hosts) == expected


def test_compose_services_are_healthy_only_with_a_quorum(hosts):
    for line in commands(example(COMPOSE, "up --build")):
        run_compose(hosts, line)
    settle(hosts, 1, 2, 3)
    for line in commands(example(COMPOSE, "volume rm")):
        run_compose(hosts, line)
    settle(hosts, 1, 2, 4)
    wait_for_success(hosts, image_command("HEALTHCHECK"), IMAGE_VARIABLES)
    hosts.stop(1, 2)
    hosts.run(image_command("HEALTHCHECK"), variables=IMAGE_VARIABLES, code=1)


@follows(
    serve=("monitor", r"^paxoskv serve "),
    rejoin=("replacement", r"^paxoskv serve --config "),
    backup=("backup", r"^paxoskv (backup |compact|restore .*--dry-run)"),
    restore=("backup", r"^paxoskv restore [\w.]+$"),
    start_over=("backup", r"^paxoskv (restore --abandon|delete )"),
    copy=("backup", r"^paxoskv (export|import) config"),
    salvage=("recover", r"^paxoskv salvage data/"),
)
def test_a_backup_and_salvaged_directories_restore_the_keys(steps, hosts):
    def start_cluster():
        hosts.start(0, serve)
        hosts.start(1, "paxoskv serve --config cluster.toml --node 2")
        hosts.start(2, rejoin)
        hosts.wait_ready(0)
        settle(hosts, 1, 2, 3)

    [serve], [rejoin], [restore] = steps.serve, steps.rejoin, steps.restore
    start_cluster()
    hosts.stop(2)
    shutil.rmtree(hosts.folder / "node-3")
    hosts.start(2, rejoin)
    settle(hosts, 1, 2, 4)
    expected = write_keys(hosts)
    for line in steps.backup:
        hosts.run(line)
    hosts.stop(*FOUNDERS)
    hosts.run("mkdir data; mv node-? data; cp -r data/node-3 data/node-4")
    for line in steps.salvage:
        hosts.run(line)
        assert "has 3 keys" in hosts.run(
            "paxoskv restore salvaged.backup --dry-run --allow-non-atomic --allow-incomplete; rm salvaged.backup"
        )
    start_cluster()
    hosts.run(restore)
    assert read_keys(hosts) == expected
    for line in steps.start_over:
        hosts.run(line)
    assert read_keys(hosts) == {}
    hosts.run("paxoskv put config/debug no")
    for line in steps.copy:
        hosts.run(line)
    assert "no" in hosts.run("paxoskv get staging/debug")


@follows(
    cluster=("deploy", r"^paxoskv cluster "),
    scratch=("backup", r"^paxoskv cluster "),
    export=("backup", r"--endpoints 127"),
    copy_back=("backup", r"^paxoskv import orders"),
)
def test_one_prefix_is_restored_into_a_cluster_that_is_in_use(steps, hosts, capfd):
    start_local_cluster(hosts, *steps.cluster)
    hosts.run("for key in orders/1 orders/2 other; do paxoskv put $key old; done; paxoskv backup monday.backup")
    hosts.run("paxoskv delete orders/1; paxoskv put orders/2 new; paxoskv put other new")
    hosts.run("paxoskv import monday.backup", code=2)
    assert "is a backup, not an export" in capfd.readouterr().err

    [scratch] = steps.scratch
    node = hosts.start(1, scratch.replace("7800", str(hosts.base + 3)), {}, stdout=subprocess.PIPE)
    assert any("PAXOSKV_ENDPOINTS=" in output for output in node.stdout)
    for line in steps.export:
        hosts.run(line.replace(":7801", ":7404"), variables={})
    hosts.run(*steps.copy_back)
    assert hosts.run("for key in orders/1 orders/2 other; do paxoskv get $key; echo; done").split() == [
        "old",
        "new",
        "new",
    ]
    hosts.stop(0, 1)


@follows(
    start=("deploy", r"^paxoskv cluster "),
    replace=("scale", r"^paxoskv cluster .*--replace"),
    with_http=("monitor", r"^paxoskv cluster "),
)
def test_a_local_cluster_restarts_and_replaces_a_node(steps, hosts):
    [start], [replace], [with_http] = steps.start, steps.replace, steps.with_http
    start_local_cluster(hosts, start)
    settle(hosts, 1, 2, 3)
    expected = write_keys(hosts)
    hosts.stop(0)
    shutil.rmtree(hosts.folder / "data/node-3")
    start_local_cluster(hosts, replace)
    settle(hosts, 1, 2, 4)
    hosts.stop(0)
    start_local_cluster(hosts, with_http)
    eventually(lambda: fetch(hosts.address(0, 7603), "/readyz")[0] == 200)
    assert read_keys(hosts) == expected
    hosts.stop(0)


@follows(
    start=("scale", r"^paxoskv cluster --nodes "),
    log_in=("scale", r"^\. "),
    certs=("scale", r"^paxoskv certs "),
    join=("scale", r"^paxoskv serve --join 127\."),
)
def test_a_secure_local_cluster_gets_a_seventh_node(steps, hosts):
    [start], [log_in], [certs], [join] = steps.start, steps.log_in, steps.certs, steps.join
    start_local_cluster(hosts, f"{start} --secure")
    hosts.export(log_in)
    hosts.run(certs)
    joiner = hosts.spawn(0, f"exec {join}")
    settle(hosts, *range(1, 8))
    assert joiner.poll() is None
    hosts.stop(0)


@follows(
    start=("secure", r"^paxoskv cluster "),
    log_in=("secure", r"^\. "),
    use=("secure", r"^paxoskv put |redis-cli "),
)
def test_a_secure_local_cluster_serves_both_kinds_of_client(steps, hosts):
    require_program("redis-cli", "redis-tools")
    start_local_cluster(hosts, *steps.start)
    hosts.export(*steps.log_in)
    assert [hosts.run(line) for line in steps.use][-1] == "hello\n"
    hosts.stop(0)


@follows(
    certs=("secure", r"^paxoskv certs (?!.*--dir)"),
    serve=("secure", r"^paxoskv serve "),
    scrape=("secure", r"^curl "),
    users=("secure", r"^paxoskv user |^export "),
)
def test_tls_and_users_are_enabled(steps, hosts):
    require_program("curl", "curl")
    serve = [*dict.fromkeys(steps.serve)]
    for line in steps.certs:
        hosts.run(line)
    for host in FOUNDERS:
        line = serve[(host + 1) % len(serve)]
        hosts.start(host, line.replace("node 1", f"node {host + 1}").replace("node-1", f"node-{host + 1}"))
    hosts.shell["PAXOSKV_TLS_CA"] = str(hosts.folder / "certs/ca.crt")
    settle(hosts, 1, 2, 3)
    for line in steps.scrape:
        assert "paxoskv_members" in hosts.run(line)
    for line in steps.users:
        if line.startswith("export "):
            hosts.export(line.replace("...", "secret"))
        else:
            hosts.run(line, stdin="secret\n")
    assert "read 'config/'" in hosts.run("paxoskv user list")


@follows(
    certs=("secure", r"^paxoskv certs (?!.*--dir)"),
    create=("secure", r"^paxoskv certs .*--dir next"),
    retire=("secure", r"^mv "),
)
def test_renewals_use_the_ca_that_replaced_the_old_one(steps, hosts):
    for line in steps.certs + steps.create:
        hosts.run(line)
    new_ca = (hosts.folder / "next/ca.crt").read_text()
    for line in steps.retire + steps.certs:
        hosts.run(line)
    assert (hosts.folder / "certs/node-1/ca.crt").read_text() == new_ca
