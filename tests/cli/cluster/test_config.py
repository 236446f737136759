"""`paxoskv config`, and the commands that take a host or zone."""

import json
import re
import shutil
import socket
from unittest.mock import AsyncMock

import click
import pytest
from click.testing import CliRunner
from harness.deployment import Hosts
from harness.monitoring import fetch
from harness.waiting import eventually
from msgspec.structs import replace

from paxoskv.cli import main
from paxoskv.cli.cluster.selection import select_members
from paxoskv.core.cluster.map import ClusterMap, Member
from paxoskv.server import config


@pytest.fixture
def create(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return lambda *arguments: CliRunner().invoke(main, ["config", "create", "--insecure", *arguments])


def test_the_default_is_one_node_per_host_with_every_key(create, tmp_path):
    result = create("A,b", "[fd00::1]", "--name", 'say "hi"', "--json")
    file = config.load(tmp_path / "cluster.toml")
    assert json.loads(result.stdout)["nodes"] == file.document["nodes"]
    assert (file.cluster, file.replicas) == ('say "hi"', 0)
    assert [(str(node.client), node.zone) for node in file.nodes.values()] == [
        ("a:7401", "a"),
        ("b:7401", "b"),
        ("[fd00::1]:7401", "fd00::1"),
    ]
    assert "exists" in create("x", "y", "z").stderr
    assert config.load(tmp_path / "cluster.toml") == file


@pytest.mark.parametrize(("choice", "is_insecure", "has_tls"), [(0, False, True), (1, True, False)])
def test_hosts_on_a_network_need_one_of_the_two_commands_in_the_error(tmp_path, choice, is_insecure, has_tls):
    path = tmp_path / "my cluster.toml"
    refused = CliRunner().invoke(main, ["config", "create", "127.0.0.1", "b", "c", "--memory", "1g", "--out", path])
    assert (refused.exit_code, path.exists()) == (2, False)
    offered = re.findall("paxoskv (config create .*)", refused.stderr)
    assert CliRunner().invoke(main, offered[choice]).exit_code == 0
    file = config.load(path)
    assert (file.is_insecure, bool(file.node(2).tls_dir), file.node(2).cache_bytes) == (is_insecure, has_tls, 457 << 20)


def test_hosts_on_loopback_need_no_choice(tmp_path):
    CliRunner().invoke(main, ["config", "create", "localhost", "127.0.0.2", "::1", "--out", tmp_path / "f"])
    assert not config.load(tmp_path / "f").is_insecure


def test_flags_take_precedence_over_the_file(create, tmp_path):
    create("a", "b", "c", "--memory", "1g")
    node = config.load(tmp_path / "cluster.toml").node(1)
    assert config.Options().with_entry(node).cache_bytes == node.cache_bytes == 457 << 20
    given = config.Options(1 << 20, is_cache_given=True, listen_http=node.peer)
    assert given.with_entry(node) == given


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("a b a", "a is listed twice"),
        ("a:7401 b c", "without a port"),
        ("0.0.0.0 b c", "is not a host"),
        (",", "at least one host"),
        ("a b --nodes-per-host 2", "3 replicas need 3 hosts"),
        ("a b c --nodes-per-host 2 --mode raft", "Raft mode has one log"),
        ("a b c --replicas 3 --mode raft", "cannot shard"),
        ("a b c --nodes-per-host 4 --memory 500m", "give at least 567m"),
        ("a b c d --nodes-per-host 64", "only 255"),
        ("a b c --name=", "give the cluster a name"),
        ("a b c --out missing/cluster.toml", "cannot write"),
    ],
)
def test_bad_input_is_refused_and_writes_nothing(create, tmp_path, arguments, error):
    result = create(*arguments.split())
    assert (result.exit_code, error in result.stderr) == (2, True), result.stderr
    assert not list(tmp_path.iterdir())


TABLES = """cluster = "c"
# first
[[nodes]]
id = 1
client = "a:1"
peer = "a:2"
# second
[[nodes]]
id = 2  # inside
client = "b:1"
peer = "b:2"
# sizes
[limits]
key_bytes_max = 9"""
INLINE = """cluster = "c"
nodes = [
    {id = 1, client = "a:1", peer = "a:2"},  # first
    {id = 2, client = "b:1", peer = "b:2"},  # second
]"""


def pretend_running(monkeypatch, file, **fields):
    current = replace(ClusterMap.initial(file.as_change().nodes, file.replicas, config_epoch=1), **fields)
    monkeypatch.setattr("paxoskv.cli.cluster.config._fetch_stable_map", AsyncMock(return_value=current))
    monkeypatch.setattr("paxoskv.cli.cluster.config._find_down", AsyncMock(return_value=[]))


@pytest.mark.parametrize(
    ("options", "last_id", "edit", "warning"),
    [
        ("", 3, "add-host d", "100% of the keys.*set-replicas"),
        ("--mode raft", 3, "add-host d", "100% of the keys.*Raft"),
        ("--replicas 3", 3, "add-host d", "100% of the keys.*multiple of 3"),
        ("--replicas 3", 3, "add-host d e f", None),
        ("--nodes-per-host 3", 9, "add-host d", None),
        ("--replicas 3", 247, "add-host d e f", "5 of 255 node ids"),
        ("", 251, "replace-host a", None),
        ("", 252, "replace-host a", "2 of 255 node ids"),
    ],
)
def test_an_edit_warns_if_it_adds_no_capacity_or_leaves_few_ids(
    create, tmp_path, monkeypatch, options, last_id, edit, warning
):
    create("a,b,c", *options.split())
    pretend_running(monkeypatch, config.load(tmp_path / "cluster.toml"), last_id=last_id)
    result = CliRunner().invoke(main, ["config", *edit.split(), "--config", "cluster.toml", "--json"])
    assert json.loads(result.stdout)["epoch"] == 2
    assert re.search(warning, result.stderr) if warning else not result.stderr


@pytest.mark.parametrize("text", [TABLES, INLINE], ids=["tables", "inline"])
@pytest.mark.parametrize(
    ("edit", "nodes"), [("replace-host a --with c", {3: "c", 2: "b"}), ("add-host c", {1: "a", 2: "b", 3: "c"})]
)
def test_an_edit_keeps_the_order_the_comments_and_other_settings(tmp_path, monkeypatch, text, edit, nodes):
    path = tmp_path / "cluster.toml"
    path.write_text(text)
    before = config.load(path)
    pretend_running(monkeypatch, before)
    for _ in range(2):
        result = CliRunner().invoke(main, ["config", *edit.split(), "--config", str(path)])
        assert result.exit_code == 0, result.output
        after = config.load(path)
        assert [(node.id, node.peer.host) for node in after.nodes.values()] == list(nodes.items())
        assert (after.epoch, after.limits) == (2, before.limits)
        assert re.findall("#.*", path.read_text()) == re.findall("#.*", text)
        assert all("adds no capacity" in line for line in result.stderr.splitlines())
    other = CliRunner().invoke(main, ["config", "replace-host", "b", "--config", str(path)])
    assert "dropped the nodes 3 of an earlier edit" in other.stderr
    assert "dropped the nodes 3" in CliRunner().invoke(main, ["config", *edit.split(), "--config", str(path)]).stderr


def test_names_select_nodes_hosts_and_zones(capsys):
    members = [Member(1, "a.x:1", zone="east"), Member(2, "a.x:2", zone="east"), Member(3, "a.y:1", zone="1")]
    expected = {"2": {2}, "a.x:1": {1}, "A.x": {1, 2}, "East": {1, 2}, "zone=1": {3}}
    assert {name: select_members(members, [name], "") for name in expected} == expected
    assert not capsys.readouterr().err
    assert select_members(members, ["1"], "") == {1}
    assert "zone=1" in capsys.readouterr().err
    for name, error in (("a", "different hosts"), ("west", "the zones are 1, east"), ("zone=", "not a member")):
        with pytest.raises(click.BadParameter, match=error):
            select_members(members, [name], "")


def test_a_host_of_a_secure_cluster_is_replaced(tmp_path):
    def start(host):
        for node in (1, 2):
            # The file gives every host the same loopback ports for HTTP.
            http = f"--listen-http 127.0.0.{host}:$((BASE + 200 + {node}))" if host != 1 else ""
            line = f"paxoskv serve --config {host}/cluster.toml --node 127.0.0.{host}:$((BASE + {node})) {http}"
            (tmp_path / str(host)).mkdir(exist_ok=True)
            shutil.copy(file, tmp_path / str(host))
            shutil.copytree(tmp_path / "certs", tmp_path / f"{host}/certs", dirs_exist_ok=True)
            hosts.start(10 * host + node, line.replace("BASE", str(hosts.base)))

    try:
        socket.create_server(("127.0.0.2", 0)).close()
    except OSError:
        pytest.skip("needs several loopback addresses")
    file = tmp_path / "cluster.toml"
    with Hosts(tmp_path) as hosts:
        hosts.shell = {"PAXOSKV_TLS_CA": str(tmp_path / "certs/ca.crt"), "PAXOSKV_TIMEOUT": "30"}
        hosts.run(f"paxoskv config create 127.0.0.{{1,2,3}} --nodes-per-host 2 --tls --data d --base-port {hosts.base}")
        hosts.run("paxoskv certs --config cluster.toml")
        file.write_text(file.read_text().replace("id = 2\n", "id = 2  # Keep this.\n"))
        for host in (1, 2, 3):
            start(host)
        endpoint = f"--endpoints 127.0.0.1:{hosts.base + 1}"
        eventually(lambda: fetch(f"127.0.0.1:{hosts.base + 202}", "/readyz")[0] == 200)
        eventually(lambda: hosts.spawn(0, f"paxoskv health --without zone=127.0.0.3 {endpoint}").wait() == 0)
        hosts.run(f"paxoskv put key value {endpoint}")
        hosts.stop(31, 32)
        assert "not safe to stop nodes 3 and 4" in hosts.run(f"paxoskv health --without 127.0.0.2 {endpoint}", code=1)
        tables = hosts.run(f"paxoskv status {endpoint}").split("zone 127.0.0.")[1:4]
        assert [(each[0], each.count(" NO ")) for each in tables] == [("1", 0), ("2", 0), ("3", 2)]

        trial = "cp cluster.toml trial.toml; paxoskv config replace-host --config trial.toml 2>&1"
        assert "cannot reach nodes 5 and 6 on 127.0.0.3" in hosts.run(f"{trial} 127.0.0.1")
        assert "cannot reach" not in hosts.run(f"{trial} 127.0.0.3")

        edit = "paxoskv config replace-host --config cluster.toml 127.0.0.3 --with 127.0.0.4 --json"
        assert hosts.run(edit) == hosts.run(edit)
        assert "id = 2  # Keep this.\n" in file.read_text()
        hosts.run("paxoskv certs --config cluster.toml")
        start(4)
        found = json.loads(hosts.run("paxoskv member apply --config cluster.toml --json"))
        assert (found["epoch"], [each["id"] for each in found["members"]]) == (3, [1, 2, 3, 4, 7, 8])
        hosts.run(f"paxoskv member remove 127.0.0.4 {endpoint}", code=2)
        hosts.stop(21, 22)
        assert hosts.run(f"paxoskv get key {endpoint}") == "value"
