"""Where a gateway listens, and whom that admits. No test here needs a cluster, or binds a default port."""

import contextlib
import stat
from pathlib import Path

import pytest
import redis
from harness.gateways import free_addresses, login, refusal_of, running_gateway
from harness.http_api import Api

from paxoskv.cli import BAD_USAGE
from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError
from paxoskv.gateway.listeners import check_exposure, default_places, parse_place

SHORT_LOOPBACK = "127.1"
"""The resolver reads this as 127.0.0.1, but a gateway takes it for any host name. So these tests expose no port."""


@pytest.fixture
def folder(tmp_path_factory):
    """A short path, because that of a socket has at most 107 bytes."""
    return tmp_path_factory.mktemp("gw")


def socket_modes(folder):
    return {path.name: stat.S_IMODE(path.stat().st_mode) for path in folder.iterdir() if path.is_socket()}


def ping(**address):
    with redis.Redis(**address) as client:
        return client.ping()


def test_the_default_is_loopback_without_a_login_and_unix_sockets_with_one():
    assert default_places(has_login=False) == (Address("127.0.0.1", 6379), Address("127.0.0.1", 8080))
    assert default_places(has_login=True) == (Path("paxoskv-redis.sock"), Path("paxoskv-api.sock"))


@pytest.mark.parametrize(
    ("place", "without_login", "with_login"),
    [
        ("unix:kv.sock", "", ""),
        ("/run/kv.sock", "", ""),
        ("127.0.0.1:1", "", "--trust-local-users"),
        ("[::1]:1", "", "--trust-local-users"),
        ("localhost:1", "", "--trust-local-users"),
        ("0.0.0.0:1", "--trust-network", "--trust-network"),
        ("[::]:1", "--trust-network", "--trust-network"),
        ("192.0.2.1:1", "--trust-network", "--trust-network"),
        ("localhost.example:1", "--trust-network", "--trust-network"),
    ],
)
def test_a_listener_that_admits_more_callers_needs_the_option_that_its_refusal_names(place, without_login, with_login):
    def needed(user, trusts_local_users=False, trusts_network=False):
        try:
            check_exposure("--listen-redis", parse_place(place), user, trusts_local_users, trusts_network)
        except ConfigurationError as error:
            return str(error).split()[-1]
        return ""

    assert (needed(""), needed("app")) == (without_login, with_login)
    assert needed("", trusts_local_users=True) == needed("app", trusts_local_users=True) == without_login
    assert needed("", trusts_network=True) == needed("app", trusts_network=True) == ""


def test_with_a_login_both_apis_are_served_on_sockets_that_only_their_owner_can_open(folder):
    with running_gateway(folder, free_addresses(1), variables=login("app")) as gateway:
        assert socket_modes(folder) == {"paxoskv-redis.sock": 0o600, "paxoskv-api.sock": 0o600}
        assert gateway.log.count("serving") == gateway.log.count(f"address=unix:{folder}/") == 2
        with redis.Redis(unix_socket_path=str(folder / "paxoskv-redis.sock")) as client:
            assert client.echo("hello") == b"hello"
            with pytest.raises(redis.ResponseError, match="cluster support disabled"):
                client.cluster("SLOTS")
        with contextlib.closing(Api(folder / "paxoskv-api.sock")) as api:
            assert api("GET id").status == 200
            assert api("GET id", Origin="https://example.com").status == 403
            assert api("GET id", Host="rebound.example").status == 421


def test_the_socket_of_a_killed_gateway_is_replaced_and_that_of_a_running_one_is_not(folder):
    path, option = str(folder / "kv.sock"), "--listen-redis=unix:kv.sock"
    with running_gateway(folder, free_addresses(1), option):
        code, output = refusal_of(folder, option, "--socket-mode=666")
        assert (code, "another process listens there" in output) == (BAD_USAGE, True), output
        assert ping(unix_socket_path=path)
    assert socket_modes(folder) == {"kv.sock": 0o600}
    with running_gateway(folder, free_addresses(1), option, "--socket-mode=660"):
        assert socket_modes(folder) == {"kv.sock": 0o660}
        assert ping(unix_socket_path=path)


def test_a_regular_file_is_not_replaced_by_a_socket(folder):
    (folder / "notes").write_text("keep")
    code, output = refusal_of(folder, "--listen-redis=unix:notes")
    assert (code, "not a socket" in output) == (BAD_USAGE, True), output
    assert (folder / "notes").read_text() == "keep"


def test_with_a_login_a_loopback_port_is_refused_before_anything_listens(folder):
    [address] = free_addresses(1)
    code, output = refusal_of(folder, "--listen-redis=unix:kv.sock", "--listen-api", address, variables=login("app"))
    assert (code, "serving" in output) == (BAD_USAGE, False)
    assert f"--listen-api {address} would give the rights of the user app to every process" in output


def test_another_address_than_loopback_needs_trust_network_and_logs_a_warning(folder):
    address, node = free_addresses(2)
    option = f"--listen-redis={SHORT_LOOPBACK}:{address.port}"
    code, output = refusal_of(folder, option, "--trust-local-users")
    assert (code, "add --trust-network" in output) == (BAD_USAGE, True), output
    with running_gateway(folder, [node], option, "--trust-network") as gateway:
        assert ping(host=address.host, port=address.port)
        assert 'warning node=gateway event="listening beyond this machine"' in gateway.log
