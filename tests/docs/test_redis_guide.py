"""The examples in the guide for Redis clients print what it shows."""

import re
import socket
import subprocess

import pytest
import redis
from harness.deployment import Hosts
from harness.examples import transcript
from harness.manual import example
from harness.monitoring import require_program
from harness.proxies import losing_replies, running_proxy
from redis.backoff import NoBackoff
from redis.retry import Retry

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


@pytest.mark.parametrize(("has_marker", "balance"), [(False, 80), (True, 90)])
def test_a_lost_exec_reply_repeats_a_transaction_unless_it_has_a_marker(shared_cluster, has_marker, balance):
    recipe, names = example(GUIDE, "def pay("), {}
    exec(recipe if has_marker else recipe.replace("pipe.exists(marker)", "False"), names)
    with (
        losing_replies([shared_cluster("paxos").config.node(1).client.port], b"EXEC", reply=b"*") as ([port], lost),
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


def test_haproxy_passes_over_a_stopped_node_before_a_check_has_noticed_it(cluster, tmp_path):
    # HAProxy spreads its first checks over the interval, so the last node's is never due.
    settings, count = re.subn(r"\binter \w+", "inter 1h", example(GUIDE, "listen paxoskv"))
    assert count == 1
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        ports = [cluster.config.node(1).client.port, cluster.config.node(2).client.port, refusing.getsockname()[1]]
        with running_proxy(settings, ports, tmp_path) as port:
            for _ in range(6):
                with redis.Redis("127.0.0.1", port, retry=Retry(NoBackoff(), 0), socket_timeout=60) as client:
                    assert client.ping()
