"""The examples in the guide for Redis clients print what it shows."""

import contextlib
import re
import select
import socket
import subprocess
import threading

import pytest
import redis
from harness.commands import paused
from harness.deployment import Hosts
from harness.examples import transcript
from harness.manual import example
from harness.monitoring import require_program
from harness.processes import started
from harness.waiting import eventually
from redis.backoff import NoBackoff
from redis.retry import Retry

from paxoskv.tools.local.launcher import free_ports

GUIDE = "docs/guides/use-a-redis-client.md"


def localize(text, cluster):
    return re.sub(r"\b740(\d)\b", lambda found: str(cluster.config.node(int(found[1])).client.port), text)


def assert_prints_its_comments(program, capsys):
    exec(program, {})
    assert capsys.readouterr().out.splitlines() == re.findall(r"print\(.*  # (.*)", program)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_command_a_transaction_and_a_script_run(shared_cluster, mode, capsys):
    require_program("redis-cli", "redis-tools")
    cluster = shared_cluster(mode)
    [(command, shown)] = transcript(example(GUIDE, "$ redis-cli"))
    assert subprocess.check_output(localize(command, cluster), shell=True, text=True) == shown
    # On a slow machine, the first script can time out while the node starts its Lua worker.
    script = localize("redis-cli -p 7401 EVAL 'return 1' 0", cluster)
    assert any(subprocess.check_output(script, shell=True, text=True) == "1\n" for _ in range(20))
    assert_prints_its_comments(localize(example(GUIDE, "client.pipeline()"), cluster), capsys)


@contextlib.contextmanager
def losing_first_exec_reply(node_port):
    """Yield a relay's port, and the list of the reply that it has dropped along with its connection."""
    lost = []

    def relay(client):
        with client, socket.create_connection(("127.0.0.1", node_port)) as node, contextlib.suppress(OSError):
            is_committing = False
            while True:
                source = select.select([client, node], [], [])[0][0]
                if not (data := source.recv(65536)):
                    return
                is_committing |= source is client and b"EXEC" in data
                if source is node and is_committing and not lost and b"*" in data:
                    lost.append(data)
                    return
                (node if source is client else client).sendall(data)

    def accept():
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=relay, args=(listener.accept()[0],), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        try:
            yield listener.getsockname()[1], lost
        finally:
            listener.shutdown(socket.SHUT_RDWR)  # Closing alone would not wake the thread.


@pytest.mark.parametrize(("has_marker", "balance"), [(False, 80), (True, 90)])
def test_a_lost_exec_reply_repeats_a_transaction_unless_it_has_a_marker(shared_cluster, has_marker, balance):
    recipe, names = example(GUIDE, "def pay("), {}
    exec(recipe if has_marker else recipe.replace("pipe.exists(marker)", "False"), names)
    with (
        losing_first_exec_reply(shared_cluster("paxos").config.node(1).client.port) as (port, lost),
        redis.Redis("127.0.0.1", port, retry=Retry(NoBackoff(), 0), socket_timeout=30) as client,
    ):
        client.set("balance", 100)
        names["pay"](client, has_marker, 10)
        assert (len(lost), int(client.get("balance"))) == (1, balance)


def test_a_cluster_client_lists_each_key_once(shared_cluster, capsys):
    assert_prints_its_comments(localize(example(GUIDE, "RedisCluster"), shared_cluster("sharded")), capsys)


def test_a_client_logs_in_over_tls(tmp_path, monkeypatch, capsys):
    with Hosts(tmp_path) as hosts:
        start = f"paxoskv cluster --nodes 1 --secure --dir secure --base-port {hosts.base}"
        assert any("client.env" in line for line in hosts.start(0, start, stdout=subprocess.PIPE).stdout)
        hosts.run(". secure/client.env; paxoskv user add app --write greeting", stdin="PASSWORD\n")
        monkeypatch.chdir(tmp_path / "secure/certs")
        assert_prints_its_comments(hosts.localize(0, example(GUIDE, "rediss://")), capsys)
        hosts.stop(0)


def test_haproxy_leaves_a_paused_node(shared_cluster, tmp_path):
    def every_connection_is_served():
        """The proxy gives consecutive connections to different nodes."""
        with contextlib.suppress(redis.RedisError):
            for _ in cluster.endpoints:
                with redis.Redis("127.0.0.1", port, retry=Retry(NoBackoff(), 0), socket_timeout=1) as client:
                    client.get("greeting")  # The paused node could execute a write during a later test.
            return True
        return False

    haproxy = require_program("haproxy", "haproxy")
    cluster, [port] = shared_cluster("paxos"), free_ports(1)
    configuration = tmp_path / "haproxy.cfg"
    configuration.write_text(localize(example(GUIDE, "listen paxoskv"), cluster).replace(":6379", f":{port}"))
    with started([haproxy, "-db", "-n", "100", "-f", configuration]) as proxy:
        eventually(every_connection_is_served)
        with paused(cluster, 1):
            eventually(every_connection_is_served)
        proxy.terminate()
