"""The certificates that `config set-nodes-per-host` issues. tests/host runs nodes with them."""

from datetime import timedelta

import pytest
from click.testing import CliRunner
from cryptography import x509

from paxoskv.cli import main
from paxoskv.cli.cluster import config
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.server.config import load

NAMES = ["--host", "kv.example.com", "--host", "10.1.2.3"]


@pytest.fixture(autouse=True)
def in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def create(tmp_path, monkeypatch):
    """Return a function that writes cluster.toml. Its nodes then answer as the cluster's members."""

    def create(*options):
        run("config", "create", "a", "b", "c", *options)
        file = load(tmp_path / "cluster.toml")
        members = ClusterMap.initial([node.as_member() for node in file.nodes.values()], file.replicas, file.epoch)

        async def fetch_map(*_):
            return members

        async def find_down(*_):
            return []

        monkeypatch.setattr(config, "_fetch_stable_map", fetch_map)
        monkeypatch.setattr(config, "_find_down", find_down)

    return create


def run(*arguments, code=0):
    result = CliRunner().invoke(main, [*map(str, arguments)], env={"PAXOSKV_CONFIG": "cluster.toml"})
    assert result.exit_code == code, result.output
    return result.output


def read(directory):
    """Return a certificate's host names and its lifetime in days."""
    certificate = x509.load_pem_x509_certificate((directory / "tls.crt").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    hosts = {str(name.value) for name in names if not isinstance(name, x509.UniformResourceIdentifier)}
    # A certificate is valid from an hour before its issue.
    lifetime = certificate.not_valid_after_utc - certificate.not_valid_before_utc - timedelta(hours=1)
    return hosts, lifetime / timedelta(days=1)


@pytest.mark.parametrize("directory", ["node-1", "peer-a-7501"])
def test_a_new_certificate_has_the_names_and_lifetime_of_its_own_hosts(create, tmp_path, directory):
    create("--tls")
    run("certs", "--node", 1, *NAMES, "--days", 1825)
    (tmp_path / "certs/node-1").rename(tmp_path / "certs" / directory)
    run("certs", "--node", 2, "--host", "b.example.com", "--days", 30)
    for _ in range(2):
        output = run("config", "set-nodes-per-host", 2)
        assert [read(tmp_path / f"certs/node-{node}") for node in (4, 5, 6)] == [
            ({"a", "kv.example.com", "10.1.2.3"}, 1825),
            ({"b", "b.example.com"}, 30),
            ({"c"}, 365),
        ]
        assert (output.count("has no certificate of"), "has no certificate of c," in output) == (1, True)


def test_the_shared_certificate_keeps_its_names_and_lifetime(create, tmp_path):
    create("--insecure")
    run("certs", "--shared", *NAMES, "--days", 1825)
    before = (tmp_path / "certs/shared/tls.crt").read_bytes()
    run("config", "set-nodes-per-host", 2)
    assert (tmp_path / "certs/shared/tls.crt").read_bytes() != before
    assert read(tmp_path / "certs/shared") == ({"a", "b", "c", "kv.example.com", "10.1.2.3"}, 1825)


@pytest.mark.parametrize("options", [[1], [2, "--memory", "4g"]], ids=["fewer nodes", "other memory"])
def test_an_edit_that_adds_no_node_needs_no_ca(create, tmp_path, options):
    create("--tls", "--nodes-per-host", 2)
    run("config", "set-nodes-per-host", *options)
    assert (load(tmp_path / "cluster.toml").epoch, (tmp_path / "certs").exists()) == (2, False)


@pytest.mark.parametrize("lost", [["ca.key"], ["ca.crt"], ["ca.key", "ca.crt"]], ids=" and ".join)
@pytest.mark.parametrize("is_shared", [False, True])
def test_nodes_are_not_added_without_the_ca_also_after_an_edit_that_was_not_applied(create, tmp_path, lost, is_shared):
    create("--insecure" if is_shared else "--tls")
    run("certs", *["--shared"] * is_shared)
    run("config", "set-nodes-per-host", 3)
    for name in lost:
        (tmp_path / "certs" / name).unlink()
    before = {path: path.read_bytes() for path in tmp_path.rglob("*.*")}
    assert lost[0] in run("config", "set-nodes-per-host", 2, code=2)
    assert {path: path.read_bytes() for path in tmp_path.rglob("*.*")} == before
