"""What `paxoskv serve` checks and reports before it binds an empty directory to an id."""

import json
import shlex
import socket
import subprocess
import sys

import pytest
import tomlkit
from click.testing import CliRunner
from harness.examples import commands
from harness.manual import example
from harness.mutants import Mutant, planted

from paxoskv.cli import main
from paxoskv.cli.cluster.overrides import warn_of_overrides
from paxoskv.cli.cluster.serve import serve
from paxoskv.core.address import Address
from paxoskv.core.errors import StorageError
from paxoskv.server import config
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.file_entry import find_node
from paxoskv.server.lifecycle.first_start import check_first_start
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.storage.directory import datafile
from paxoskv.tools.drop_in import drop_in_for
from paxoskv.tools.host_layout import HostPlan, lay_out
from paxoskv.tools.local.launcher import free_base_port


def layout(data, nodes, hosts=("a", "b", "c")):
    return lay_out(hosts, HostPlan(nodes, 7400, str(data), None, False))


def file_of(tmp_path, tables, epoch=1):
    return config.from_document({"cluster": "c", "epoch": epoch, "nodes": tables}, tmp_path / "cluster.toml")


@pytest.fixture
def start(tmp_path):
    """Run the checks, and leave the files of a node that has started."""
    base = free_base_port(1)
    flags = {"listen_client": f"127.0.0.1:{base + 1}", "listen_peer": f"127.0.0.1:{base + 101}"}

    async def start(tables, name, epoch=1, **options):
        startup = Startup(file_of(tmp_path, tables, epoch), 0, flags, host=name, **options)
        await check_first_start(startup)
        settings = startup.resolve()[1]
        startup.data.mkdir(parents=True, exist_ok=True)
        (startup.data / datafile.FILE).touch()
        startup.directory.write(node_files.SETTINGS, settings)
        return settings.node

    return start


@pytest.mark.parametrize("host", ["a", "c"])
@pytest.mark.parametrize(("before", "after", "port"), [(1, 3, 7401), (1, 3, 7403), (2, 3, 7403), (3, 1, 7401)])
async def test_a_new_layout_is_refused_until_the_old_directory_is_renamed(tmp_path, start, host, before, after, port):
    await start(layout(tmp_path, before), f"{host}:7401")
    with pytest.raises(StorageError, match="set-nodes-per-host"):
        await start(layout(tmp_path, after), f"{host}:{port}")
    [old] = tmp_path.iterdir()
    old.rename(old.with_suffix(".old"))
    assert await start(layout(tmp_path, after), f"{host}:{port}")


async def test_a_higher_epoch_does_not_make_a_new_layout_an_edit(tmp_path, start):
    await start(layout(tmp_path, 1), "a")
    with pytest.raises(StorageError, match="holds node 1"):
        await start(layout(tmp_path, 2), "a:7401", epoch=2)


@pytest.mark.interpreted
async def test_a_mutant_that_trusts_any_edited_file_is_caught(tmp_path, start):
    where = "paxoskv.server.lifecycle.first_start:_check_for_old_data"
    with planted(Mutant("any edit passes", "", where, "is_own or not", "not")), pytest.raises(pytest.fail.Exception):
        await test_a_higher_epoch_does_not_make_a_new_layout_an_edit(tmp_path, start)


async def test_the_founders_of_a_host_start_beside_each_other(tmp_path, start):
    assert [await start(layout(tmp_path, 3), f"b:{port}") for port in (7402, 7401, 7403)] == [5, 4, 6]


async def test_added_nodes_and_successors_start_beside_the_old_directory(tmp_path, start):
    old, (successor, added, *_) = layout(tmp_path, 1), layout(tmp_path, 2)
    await start(old, "a")
    assert await start([*old, added | {"id": 4}], "a:7402", epoch=2) == 4
    assert await start([*old[1:], added | {"id": 4}, successor | {"id": 5}], "a:7401", epoch=3) == 5


async def test_a_node_refuses_an_empty_volume_unless_it_may_rejoin(tmp_path, start, monkeypatch):
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "root"))
    await start(layout(tmp_path / "root", 1), "b")
    with pytest.raises(StorageError, match="Use another volume"):
        await start(layout(tmp_path / "ssd", 1), "b")
    assert await start(layout(tmp_path / "ssd", 1), "b", rejoin=True) == 2


async def test_a_node_under_systemd_refuses_to_leave_the_files_directory_for_an_empty_one(tmp_path, start, monkeypatch):
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "root"))
    await start(tables := layout(tmp_path / "ssd", 1), "b")
    with pytest.raises(StorageError, match="ssd/data holds node 2"):
        await check_first_start(
            Startup(file_of(tmp_path, tables), 2, {"data": str(tmp_path / "root/data")}, insecure=True)
        )


async def test_a_new_layout_is_refused_inside_the_old_directory(tmp_path, start):
    await start(layout(tmp_path, 1), "b")
    with pytest.raises(StorageError, match="holds node 2"):
        await start(layout(tmp_path / "data", 2), "b:7402")


@pytest.mark.parametrize(("node", "is_guess"), [("kv-0", True), ("1", False)])
@pytest.mark.parametrize("offset", [1, 101])
def test_a_node_without_its_ports_leaves_no_directory(tmp_path, node, is_guess, offset):
    base = free_base_port(1)
    tables = lay_out(["127.0.0.1"], HostPlan(1, base, str(tmp_path), None, False))
    (tmp_path / "cluster.toml").write_text(tomlkit.dumps({"cluster": "c", "nodes": tables}))
    command = [sys.executable, "-m", "paxoskv", "serve", "--config", tmp_path / "cluster.toml", "--node", node]
    with socket.create_server(("127.0.0.1", base + offset)):
        done = subprocess.run(command, capture_output=True, text=True, timeout=90)
    assert (done.returncode, "PAXOSKV_NODE" in done.stderr) == (2, is_guess)
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("hosts", "nodes", "name", "found"),
    [
        (("kv-0", "kv-1"), 1, "KV-1.example.test", 2),
        (("kv-0", "kv-1"), 2, "kv-1.example.test:7402", 4),
        (("kv-0", "kv-1"), 2, "kv-1.example.test", 0),
        (("kv-0", "kv-1"), 1, "kv-1.example.test:7402", 0),
        (("kv-0", "kv-1"), 1, "kv-10.example.test", 0),
        (("kv.east", "kv.west"), 1, "kv.west.example.test", 2),
        (("kv.east", "other"), 1, "kv.west", 0),
        (("kv", "kv.west"), 1, "kv.west", 2),
    ],
)
def test_a_qualified_host_name_finds_its_entry(tmp_path, hosts, nodes, name, found):
    assert find_node(file_of(tmp_path, layout(tmp_path, nodes, hosts)), name) == found


def test_a_joining_namesake_in_another_domain_takes_no_entry(tmp_path):
    assert find_node(file_of(tmp_path, layout(tmp_path, 1)), "a.west", {"peer": Address("a.west", 7501)}) == 0


@pytest.mark.parametrize(
    ("option", "listed", "same", "other"),
    [
        ("data", "/mnt/data", "/mnt//data/", "/var/data"),
        ("tls_dir", "/certs", "/certs/", "/other"),
        ("listen_http", "a:7601", "a:7601", "127.0.0.1:7601"),
        ("listen_api", "a:7701", "a:7701", "a:7702"),
        ("listen_client", "a:1", "a:1", "0.0.0.0:1"),
        ("advertise_peer", "a:2", "a:2", "b:2"),
        ("cache_bytes", "1g", "1024m", "2g"),
        ("zone", "east", "east", "west"),
    ],
)
def test_only_a_variable_that_contradicts_the_file_is_reported(
    tmp_path, monkeypatch, capsys, option, listed, same, other
):
    def warnings(value, stated, *flags):
        monkeypatch.setenv(variable, value)
        file = file_of(tmp_path, [{"id": 1, "client": "a:1", "peer": "b:2"} | stated])
        warn_of_overrides(serve.make_context("serve", list(flags)), file, 1)
        return capsys.readouterr().err

    variable, stated = f"PAXOSKV_{option.upper()}", {option.removeprefix("advertise_"): listed}
    assert all(word in warnings(other, stated) for word in (variable, other, listed))
    assert warnings(same, stated) == warnings("", stated) == warnings(other, {}) == ""
    assert warnings(other, stated, f"--{option.replace('_', '-')}", other) == ""


def test_config_create_prints_the_drop_in_of_the_guide(tmp_path):
    [line] = [line for line in commands(example("docs/guides/deploy.md", "RequiresMountsFor")) if "printf" in line]
    _, _, *lines, _, path = shlex.split(line)
    create = ["config", "create", "a,b,c", "--insecure", "--data", "/mnt/ssd/paxoskv", "--out"]
    output = CliRunner().invoke(main, [*create, str(tmp_path / "text")]).stdout
    assert (path in output, "\n".join(lines) in output) == (True, True)
    output = CliRunner().invoke(main, [*create, str(tmp_path / "json"), "--json"]).stdout
    assert json.loads(output)["drop_in"] == {"path": path, "text": "\n".join(lines)}


def test_config_create_offers_no_drop_in_for_a_directory_that_the_units_hide(tmp_path):
    output = (
        CliRunner().invoke(main, ["config", "create", "::1", "--data", "/home/kv", "--out", f"{tmp_path}/f"]).stdout
    )
    assert ("hide /home/kv" in output, "ReadWritePaths" in output) == (True, False)


def test_a_drop_in_sets_only_what_differs_from_its_unit():
    assert drop_in_for("/var/lib/paxoskv/", 7400, 1) is drop_in_for("relative", 8400, 3) is None
    assert drop_in_for("/var/lib/paxoskv", 8400, 1).text == "[Service]\nEnvironment=PAXOSKV_LISTEN_HTTP="
    path, text = drop_in_for("/mnt/100% ssd", 8400, 3)
    assert "paxoskv@.service.d" in path
    assert text.endswith('\nReadWritePaths="/mnt/100%% ssd"')
