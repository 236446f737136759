"""A port follows its host name to new addresses, in virtual time."""

import asyncio
import errno
import os
import socket
from unittest.mock import Mock

import pytest
from sim.system.scripted import run

from paxoskv.core.address import Address
from paxoskv.runtime import listening
from paxoskv.server.auth.exposure import Exposure
from paxoskv.wire.net.names import Name

OLD, NEW = "10.9.0.1", "10.9.0.2"
SEVERAL_LOOKUPS_S = 30


class Machine:
    """The addresses that a machine has, the answer of its name server, and the addresses that it listens on."""

    def __init__(self):
        self.addresses = {OLD}
        self.answer = [OLD]
        self.listening = set()
        self.log = Mock()
        self.has_ipv6 = True

    async def look_up(self, seconds):
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer

    async def create_server(self, factory, host, port, backlog):
        host = self.answer[0] if host == "node.example" else host
        if ":" in host and not self.has_ipv6:
            return Mock(sockets=[])  # The event loop skips an address for which it cannot make a socket.
        if host not in {*self.addresses, "::"}:
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
        self.listening.add(host)
        return Mock(sockets=[Mock(getsockname=lambda: (host, port))], close=lambda: self.listening.remove(host))

    @property
    def events(self):
        return [call.args[0] for call in self.log.warning.call_args_list]


@pytest.fixture
def with_port(monkeypatch):
    """Return a function that runs `script(machine, port)` with an open port."""
    machine = Machine()
    monkeypatch.setattr(Name, "_addresses", machine.look_up)
    monkeypatch.setattr(listening, "_has_left_machine", lambda host: host not in machine.addresses)

    def run_script(script, host="node.example"):
        async def main(stage, kv):
            monkeypatch.setattr(asyncio.get_running_loop(), "create_server", machine.create_server)
            port = listening.Port(Address(host, 7401), asyncio.Protocol, "client", machine.log)
            await port.open()
            await script(machine, port)

        run(main, is_formed=False)

    return run_script


def test_a_port_moves_with_its_machine_and_back(with_port):
    async def script(machine, port):
        for host in (NEW, OLD):
            machine.addresses, machine.answer = {host}, [host]
            await asyncio.sleep(SEVERAL_LOOKUPS_S)
            assert machine.listening == {host}
            assert machine.log.warning.call_args.kwargs["bound"] == Address(host, 7401)
        assert machine.events == ["listening on a new address"] * 2

    with_port(script)


def test_a_name_may_move_before_the_machine_has_the_address(with_port):
    async def script(machine, port):
        machine.answer = [NEW]
        await asyncio.sleep(SEVERAL_LOOKUPS_S)
        assert (machine.listening, machine.events) == ({OLD}, ["cannot listen on a new address"])
        machine.addresses.add(NEW)
        await asyncio.sleep(SEVERAL_LOOKUPS_S)
        assert machine.listening == {OLD, NEW}

    with_port(script)


@pytest.mark.parametrize(
    "failure",
    [TimeoutError(), socket.gaierror(socket.EAI_AGAIN, ""), socket.gaierror(socket.EAI_NONAME, ""), RuntimeError()],
    ids=["slow", "server failure", "no such name", "no thread"],
)
def test_a_failed_lookup_closes_nothing_and_is_repeated(with_port, failure):
    async def script(machine, port):
        machine.answer = failure
        await asyncio.sleep(SEVERAL_LOOKUPS_S)
        assert (machine.listening, machine.events) == ({OLD}, [])
        machine.addresses, machine.answer = {NEW}, [NEW]
        await asyncio.sleep(SEVERAL_LOOKUPS_S)
        assert machine.listening == {NEW}

    with_port(script)


def test_a_name_that_points_to_every_address_is_not_followed(with_port):
    async def script(machine, port):
        machine.answer = ["::"]
        await asyncio.sleep(SEVERAL_LOOKUPS_S)
        assert (machine.listening, machine.events) == ({OLD}, ["cannot listen on a new address"])

    with_port(script)


def test_an_address_without_a_socket_is_not_reported_as_bound(with_port):
    async def script(machine, port):
        machine.has_ipv6, machine.answer = False, [OLD, "fd00::1"]
        await asyncio.sleep(SEVERAL_LOOKUPS_S)
        assert (machine.listening, machine.events) == ({OLD}, ["cannot listen on a new address"])

    with_port(script)


def test_a_closed_port_stays_closed(with_port):
    async def script(machine, port):
        port.close()
        machine.addresses, machine.answer = {NEW}, [NEW]
        await asyncio.sleep(SEVERAL_LOOKUPS_S)
        assert not machine.listening

    with_port(script)


def test_an_ip_address_is_not_looked_up(with_port):
    async def script(machine, port):
        assert asyncio.all_tasks() == {asyncio.current_task()}

    with_port(script, OLD)


def test_a_node_checks_the_exposure_of_each_new_address(monkeypatch):
    machine, checked = Machine(), []
    machine.addresses, machine.answer = {NEW}, [NEW]

    async def script(stage, kv):
        await asyncio.sleep(SEVERAL_LOOKUPS_S)

    async def listen(address, factory, what):
        if address.host == NEW:
            return await machine.create_server(factory, *address, backlog=1)
        return await listen_in_simulation(address, factory, what)

    async def attempts(seconds):
        return [(NEW, seconds)]

    listen_in_simulation = listening.listen
    monkeypatch.setattr(listening, "listen", listen)
    monkeypatch.setattr(listening, "Name", lambda host: Mock(attempts=attempts))
    monkeypatch.setattr(listening, "_is_ip_address", lambda host: False)
    monkeypatch.setattr(listening, "_has_left_machine", lambda host: False)
    monkeypatch.setattr(Exposure, "record_bound", lambda self, *bound: checked.extend(bound))
    run(script, nodes=1)
    assert len({address for address in checked if address.host == NEW}) == 2, "the client port and the peer port"
