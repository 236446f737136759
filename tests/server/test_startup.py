"""Which node `paxoskv serve` runs, given the shared cluster.toml, `--node` and a data directory."""

import pytest
from harness.mutants import MethodMutant, planted
from msgspec.structs import replace

from paxoskv.core.errors import ConfigurationError, StorageError
from paxoskv.server import config
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.file_entry import find_node
from paxoskv.server.lifecycle.node_files import SavedSettings
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.storage import datafile

FOUNDERS = {1: "kv-0", 2: "kv-1", 3: "kv-2"}


def table(node, host):
    return {"id": node, "client": f"{host}:7401", "peer": f"{host}:7501"}


@pytest.fixture
def data(tmp_path):
    return tmp_path / "data"


def fill(data, node, host, **fields):
    """Leave the files of a node that has joined."""
    data.mkdir(exist_ok=True)
    (data / datafile.FILE).touch()
    document = {"cluster": "c", "nodes": [table(node, host)]}
    saved = SavedSettings(node, document, str(data / node_files.SETTINGS), {})
    node_files.write(data / node_files.SETTINGS, replace(saved, **fields))


def startup(data, node, hosts=FOUNDERS, **options):
    document = {"cluster": "c", "nodes": [table(*each) for each in hosts.items()]}
    file = config.from_document(document, data.parent / "cluster.toml")
    number = node if isinstance(node, int) else find_node(file, node)
    return Startup(file, number, {"data": str(data)}, host="" if number else node, **options)


def start(data, node, hosts=FOUNDERS):
    """Return the id and peer host with which the node runs, and the ids in its configuration."""
    cluster, settings = startup(data, node, hosts).resolve()
    node_files.write(data / node_files.SETTINGS, settings)
    assert (
        Startup(None, 0, {"data": str(data)}).resolve()[0].node(settings.node).peer == cluster.node(settings.node).peer
    )
    return settings.node, cluster.node(settings.node).peer.host, list(cluster.nodes)


@pytest.mark.parametrize("fields", [{}, {"replaced": 3}, {"replaced": 4}, {"file_id": 3}])
@pytest.mark.parametrize("names", [("kv-2", 3, 5), (5, 3, "kv-2")])
def test_a_replacement_at_the_same_address_starts_by_any_of_its_names(data, fields, names):
    fill(data, 5, "kv-2", **fields)
    for name in names:
        assert start(data, name) == (5, "kv-2", [1, 2, 5])


def test_a_replacement_with_another_address_keeps_it(data):
    fill(data, 4, "10.0.0.3", replaced=3)
    for name in ("kv-2", 3):
        assert start(data, name) == (4, "10.0.0.3", [1, 2, 4])


@pytest.mark.parametrize("host", ["kv-3", "kv-3.example.test", "10.0.0.4"])
def test_an_added_node_starts_with_a_file_that_does_not_list_it(data, host):
    fill(data, 4, host)
    for name in ("kv-3", 4, "kv-3"):
        assert start(data, name) == (4, host, [1, 2, 3, 4])


def test_an_added_node_keeps_the_options_with_which_it_joined_or_moved(data):
    fill(data, 4, "kv-3", overrides={"tls_dir": "/tls", "peer": "kv-9:7501"})
    own = startup(data, "kv-9").resolve()[0].node(4)
    assert (str(own.tls_dir), own.peer.host) == ("/tls", "kv-9")


def test_an_added_node_follows_the_file_once_that_lists_it(data):
    fill(data, 4, "kv-3")
    assert start(data, 4, FOUNDERS | {4: "moved"}) == (4, "moved", [1, 2, 3, 4])


@pytest.mark.parametrize(
    ("host", "fields", "name", "hosts", "selected"),
    [
        ("kv-3", {}, "kv-1", FOUNDERS, 2),
        ("kv-2", {"replaced": 3}, 2, FOUNDERS, 2),
        ("kv-2", {"file_id": 3}, 1, FOUNDERS, 1),
        ("kv-3", {}, "kv-3", FOUNDERS | {5: "kv-3"}, 5),
        ("kv-2", {"file_id": 4}, "kv-2", FOUNDERS, 3),
    ],
)
def test_another_nodes_directory_is_opened_under_the_selected_id_so_that_storage_refuses_it(
    data, host, fields, name, hosts, selected
):
    fill(data, 4, host, **fields)
    assert startup(data, name, hosts).resolve()[1].node == selected


@pytest.mark.interpreted
def test_a_mutant_that_starts_any_joined_directory_is_caught(data):
    where = "paxoskv.server.lifecycle.file_entry:selects_joined_node"
    with planted(MethodMutant("--node is ignored", "", where, lambda *_: True)), pytest.raises(AssertionError):
        test_another_nodes_directory_is_opened_under_the_selected_id_so_that_storage_refuses_it(
            data, "kv-3", {}, "kv-1", FOUNDERS, 2
        )


@pytest.mark.parametrize("name", ["kv-7", 7])
def test_another_machine_cannot_start_a_joined_node_without_giving_its_id(data, name):
    fill(data, 4, "kv-3")
    with pytest.raises(ConfigurationError, match="holds node 4, which starts with --node 4"):
        start(data, name)
    assert start(data, 4)[0] == 4


def test_a_joined_node_is_refused_once_it_is_removed_or_its_database_is_gone(data):
    fill(data, 4, "kv-2", departed=(4,))
    with pytest.raises(StorageError, match="was removed"):
        start(data, 3)
    fill(data, 4, "kv-2")
    (data / datafile.FILE).unlink()
    with pytest.raises(StorageError, match="is missing"):
        start(data, 3)


def test_a_joined_node_without_its_settings_starts_once_the_file_lists_it(data):
    fill(data, 4, "kv-2")
    (data / node_files.SETTINGS).unlink()
    with pytest.raises(ConfigurationError, match="list its id and addresses"):
        start(data, 4)
    assert start(data, 4, {1: "kv-0", 2: "kv-1", 4: "kv-2"})[0] == 4


def test_an_unlisted_machine_with_an_empty_directory_must_join(data):
    with pytest.raises(ConfigurationError, match=r"does not identify one node.* give --join"):
        start(data, "kv-3")
    joining = startup(data, "kv-3", join=["kv-0:7401"])
    assert joining.must_join()
    with pytest.raises(ConfigurationError, match="PAXOSKV_ADVERTISE_CLIENT"):
        joining.joining_node()


def test_an_empty_directory_inside_a_joined_nodes_is_refused(data):
    fill(data, 4, "kv-2", replaced=3)
    with pytest.raises(StorageError, match=f"--data {data} "):
        startup(data / "data", "kv-2").resolve()
    assert start(data, "kv-2")[0] == 4
