"""Which node `paxoskv serve` runs, given the shared cluster.toml, `--node` and a data directory."""

import tarfile
from types import SimpleNamespace

import pytest
from harness.manual import REPOSITORY
from harness.mutants import MethodMutant, planted
from msgspec.structs import replace

from paxoskv.core.address import Address
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.membership import Identity
from paxoskv.core.errors import ConfigurationError, StorageError
from paxoskv.server import config
from paxoskv.server.lifecycle import node_files
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.server.lifecycle.node_files import SavedSettings
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.server.membership import join
from paxoskv.storage.directory import datafile
from paxoskv.wire.security.protection import REQUIRED, UNSTATED, WAIVED

FOUNDERS = {1: "kv-0", 2: "kv-1", 3: "kv-2"}
BY_IP = {1: "10.0.0.1", 2: "10.0.0.2", 3: "10.0.0.3"}
JOIN = ["10.0.0.1:7401"]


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


def startup(data, node, hosts=FOUNDERS, flags=None, in_entries=None, **options):
    document = {"cluster": "c", "nodes": [table(*each) | (in_entries or {}) for each in hosts.items()]}
    file = config.from_document(document, data.parent / "cluster.toml")
    number, host = (node, "") if isinstance(node, int) else (0, node)
    return Startup(file, number, {"data": str(data)} | (flags or {}), host=host, **{"insecure": True} | options)


def addresses(host, prefix=""):
    return {f"{prefix}client": f"{host}:7401", f"{prefix}peer": f"{host}:7501"}


def admit(joining, node):
    """Leave the files that a join with these arguments writes."""
    limits = {"key_bytes_max": 100, "value_bytes_max": 100}
    admission = SimpleNamespace(
        cluster_id="id",
        node=node,
        cluster="c",
        is_protected=False,
        mode="paxos",
        cluster_map=ClusterMap.of([node]).encode(),
        **limits,
    )
    fill(joining.data, node, "unused")
    node_files.write(joining.data / node_files.SETTINGS, join._settings(joining, joining.joining_node(), admission))


def start(data, node, hosts=FOUNDERS, **options):
    """Return the id and peer host with which the node runs, and the ids in its configuration."""
    cluster, settings = startup(data, node, hosts, **options).resolve()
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
    fill(data, 4, host, name="kv-3" if host == "10.0.0.4" else "")
    for name in ("kv-3", 4, "kv-3"):
        assert start(data, name) == (4, host, [1, 2, 3, 4])


def test_an_added_node_keeps_the_options_with_which_it_joined_or_moved(data):
    fill(data, 4, "kv-3", overrides={"tls_dir": "/tls", "peer": "kv-9:7501"})
    own = startup(data, "kv-9").resolve()[0].node(4)
    assert (str(own.tls_dir), own.peer.host) == ("/tls", "kv-9")


@pytest.mark.parametrize(("host", "fields"), [("kv-1.west", {}), ("kv-1", {"name": "kv-1.west", "replaced": 2})])
def test_a_joined_node_does_not_adopt_the_entry_of_its_name_without_the_domain(data, host, fields):
    fill(data, 4, host, overrides={"listen_peer": "0.0.0.0:7501"}, **fields)
    cluster, settings = startup(data, "kv-1.west").resolve()
    assert (settings.node, cluster.node(4).listen_peer.host) == (4, "0.0.0.0")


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
@pytest.mark.parametrize("host", ["kv-3", "10.0.0.4"])
def test_another_machine_cannot_start_a_joined_node_without_giving_its_id(data, name, host):
    fill(data, 4, host)
    with pytest.raises(ConfigurationError, match="--node 4"):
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
    with pytest.raises(ConfigurationError, match=r"one node.* --join"):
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


def tls_dir(data, node, **options):
    cluster, settings = startup(data, node, **options).resolve()
    node_files.write(data / node_files.SETTINGS, settings)
    return str(cluster.node(settings.node).tls_dir or "")


@pytest.mark.parametrize(("name", "hosts"), [(3, FOUNDERS), (4, {1: "kv-0", 2: "kv-1", 4: "kv-2"})])
def test_a_replacement_keeps_its_certificates_when_it_takes_over_an_entry(data, name, hosts):
    fill(data, 4, "kv-2", replaced=3, overrides={"tls_dir": "/joined"})
    assert [tls_dir(data, name, hosts=hosts) for _ in range(2)] == ["/joined"] * 2
    assert tls_dir(data, name, hosts=hosts, flags={"tls_dir": "/flag"}) == "/flag"
    assert tls_dir(data, name, hosts=hosts, in_entries={"tls_dir": "/entry"}) == "/entry"
    assert tls_dir(data, name, hosts=hosts, no_tls=True) == ""


@pytest.mark.parametrize("host", ["kv-2", "kv-3"])
def test_no_tls_forgets_the_saved_certificates_but_does_not_overrule_the_file(data, host):
    fill(data, 4, host, overrides={"tls_dir": "/joined"})
    with pytest.raises(ConfigurationError, match=r"--no-tls conflicts with .* 'tls_dir'"):
        tls_dir(data, 4, hosts={4: host}, in_entries={"tls_dir": "/entry"}, no_tls=True)
    assert tls_dir(data, host, no_tls=True) == ""
    assert tls_dir(data, host) == ""


@pytest.mark.parametrize("given", [{"flags": {"tls_dir": "/certs"}}, {"in_entries": {"tls_dir": "/certs"}}])
@pytest.mark.parametrize("node", [3, 4], ids=["founder", "rejoined"])
def test_a_directory_that_has_run_with_tls_gives_it_up_only_when_told_to(data, given, node):
    fill(data, node, "kv-2", file_id=3)
    assert tls_dir(data, 3, **given) == "/certs"
    with pytest.raises(ConfigurationError, match=r"has run with TLS.* /certs.* --no-tls \S+$"):
        tls_dir(data, 3)
    assert [tls_dir(data, 3, no_tls=True), tls_dir(data, 3)] == ["", ""]


def protection_after(data, node=3, **options):
    _, settings = startup(data, node, **{"insecure": False} | options).resolve()
    data.mkdir(exist_ok=True)
    (data / datafile.FILE).touch()
    node_files.write(data / node_files.SETTINGS, settings)
    return settings.protection


LOOPBACK = {"listen_client": "127.0.0.1:7401", "listen_peer": "localhost:7501"}


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"flags": LOOPBACK | {"listen_client": "0.0.0.0:7401"}},
        {"flags": LOOPBACK | {"listen_peer": "[::]:7501"}},
        {"flags": LOOPBACK, "in_entries": {"listen_api": "10.0.0.1:7701"}},
        {"flags": LOOPBACK, "listen_api": Address("10.0.0.1", 7701)},
        {"no_tls": True},
    ],
)
def test_a_new_directory_opens_no_plain_port_beyond_loopback_also_at_a_later_start(data, options):
    for _ in range(2):
        with pytest.raises(ConfigurationError, match=r"(?s)paxoskv certs.*--insecure"):
            protection_after(data, **options)
        assert protection_after(data, flags=LOOPBACK) == REQUIRED


def test_a_directory_that_was_declared_insecure_keeps_starting(data):
    assert protection_after(data, insecure=True) == WAIVED
    assert Startup(None, 0, {"data": str(data)}).resolve()[1].protection == WAIVED
    assert protection_after(data) == UNSTATED


def test_a_protected_directory_needs_both_options_for_plain_text(data):
    assert protection_after(data, flags={"tls_dir": "/certs"}) == REQUIRED
    with pytest.raises(ConfigurationError, match=r"--no-tls .* and --insecure"):
        protection_after(data)
    with pytest.raises(ConfigurationError, match="has run with TLS"):
        protection_after(data, insecure=True)
    assert protection_after(data, insecure=True, no_tls=True) == WAIVED


def test_a_directory_of_an_earlier_release_starts_as_before(data):
    fill(data, 3, "kv-2", file_id=3)
    assert [protection_after(data) for _ in range(2)] == [UNSTATED] * 2


def test_a_directory_of_the_release_that_saved_no_settings_starts_as_before(tmp_path):
    with tarfile.open(REPOSITORY / "tests/compat/data/2b23b98/paxos-killed.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    assert protection_after(tmp_path / "node-3") == UNSTATED


def test_a_directory_that_has_lost_its_settings_is_not_open(data):
    data.mkdir()
    (data / datafile.FILE).touch()
    with pytest.raises(ConfigurationError, match="without TLS"):
        protection_after(data)
    assert protection_after(data, flags={"tls_dir": "/certs"}) == REQUIRED


@pytest.mark.parametrize("prefix", ["", "listen_"])
def test_an_added_machine_does_not_take_the_entry_at_its_ordinal(data, prefix):
    options = {"flags": addresses("10.0.0.4", prefix), "join": JOIN}
    admit(startup(data, "newkv-1", BY_IP, **options), 4)
    for each in (options, {}, {}):
        assert start(data, "newkv-1", BY_IP, **each) == (4, "10.0.0.4", [1, 2, 3, 4])
    assert startup(data, "other-1", BY_IP).resolve()[1].node == 2
    assert startup(data, "newkv-1", {1: "10.0.0.1", 5: "10.0.0.4"}).resolve()[1].node == 5


@pytest.mark.parametrize("flags", [{}, addresses("10.0.0.2"), addresses("0.0.0.0", "listen_")])
def test_a_joining_pod_without_other_addresses_takes_the_entry_at_its_ordinal(data, flags):
    assert startup(data, "pod-1", BY_IP, flags, join=JOIN).entry.id == 2


def test_a_copy_of_an_added_nodes_directory_does_not_run_on_the_next_machine(data):
    admit(startup(data, "M4", BY_IP, addresses("10.0.0.4"), join=JOIN), 4)
    with pytest.raises(ConfigurationError, match="holds node 4"):
        start(data, "m5", BY_IP, flags=addresses("10.0.0.5"), join=JOIN)
    assert [start(data, name, BY_IP)[0] for name in (4, "m4")] == [4, 4]


async def create_database(data, has_voted, has_met_a_peer=False):
    storage = await DataDirectory(data).open_storage(Identity("c", 2, "paxos", (1, 2, 3)))
    if has_voted:
        await storage.remember(lambda membership: membership.joined(founding=True))
    if has_met_a_peer:
        await storage.remember_peer(1, "disk")
    await storage.close()
    start(data, 2, BY_IP)


@pytest.mark.parametrize("has_voted", [False, True])
async def test_join_supersedes_only_a_database_that_never_voted(data, has_voted):
    await create_database(data, has_voted)
    assert startup(data, "newkv-1", BY_IP, addresses("10.0.0.4"), join=JOIN).must_join() != has_voted
    assert not startup(data, 2, BY_IP).must_join()
    assert startup(data, 2, BY_IP, join=JOIN).must_join() != has_voted
    assert not Startup(None, 0, {"data": str(data)}, JOIN).must_join()


async def test_join_does_not_supersede_a_joining_node_that_its_peers_may_count_on(data):
    await create_database(data, has_voted=False, has_met_a_peer=True)
    assert not startup(data, "newkv-1", BY_IP, addresses("10.0.0.4"), join=JOIN).must_join()
    assert not startup(data, 2, BY_IP, join=JOIN).must_join(), "it starts, and its peers decide"


@pytest.mark.interpreted
async def test_a_mutant_that_supersedes_any_database_is_caught(data):
    where = "paxoskv.server.lifecycle.data_directory:DataDirectory.has_unused_database"
    with planted(MethodMutant("--join discards votes", "", where, lambda _: True)), pytest.raises(AssertionError):
        await test_join_supersedes_only_a_database_that_never_voted(data, has_voted=True)


async def test_join_does_not_supersede_a_database_that_is_in_use_damaged_or_lost(data):
    await create_database(data, has_voted=False)
    joining = startup(data, "newkv-1", BY_IP, addresses("10.0.0.4"), join=JOIN)
    with DataDirectory(data).locked(), pytest.raises(StorageError, match="is in use"):
        joining.must_join()
    (data / datafile.FILE).write_text("damaged")
    assert not joining.must_join()  # Opening the database refuses it.
    (data / datafile.FILE).unlink()
    assert not joining.must_join()


@pytest.mark.parametrize("has_file", [False, True])
def test_the_replaced_id_in_node_asks_for_no_id_and_starts_the_replacement(data, has_file):
    flags = {"data": str(data)} | addresses("10.0.0.6")
    joining = Startup(startup(data, 6).file if has_file else None, 6, flags, JOIN, replaces=6)
    assert joining.joining_node().id == 0
    admit(joining, 7)
    assert joining.resolve()[1].node == 7


def test_a_replacement_of_an_unlisted_node_starts_by_that_nodes_id(data):
    fill(data, 7, "10.0.0.6", replaced=6)
    assert start(data, 6)[0] == 7


@pytest.mark.parametrize("fields", [{"replaced": 3}, {"file_id": 3}])
@pytest.mark.parametrize("name", [3, 4, "kv-2"])
def test_a_replacement_starts_when_a_file_that_listed_it_is_taken_back(data, fields, name):
    fill(data, 4, "kv-2", **fields)
    assert start(data, 4, {1: "kv-0", 2: "kv-1", 4: "kv-2"})[0] == 4
    assert start(data, name) == (4, "kv-2", [1, 2, 4])
