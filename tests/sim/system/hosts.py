"""Hosts that run `paxoskv host` in virtual time, and an operator who edits their cluster.toml.

The supervisor, its planner, the nodes and the edits are the real ones. cluster.toml is a real file. A data directory is
a real folder with a copy of node.json and the number of a simulated drive, so that the supervisor can rename it.
"""

import asyncio
import contextlib
import shutil
import signal
from functools import partial
from pathlib import Path
from unittest import mock

import msgspec
import tomlkit

from paxoskv.cli.cluster import config as commands
from paxoskv.client.admin import members
from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError, PaxosKVError, Unavailable
from paxoskv.host.plan import DATA, NODE, Host
from paxoskv.host.supervisor import Supervisor
from paxoskv.runtime import systemd
from paxoskv.runtime.logs import Log, format_fields
from paxoskv.server import config
from paxoskv.server.lifecycle import file_choice, node_files
from paxoskv.server.lifecycle import run as life
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.sim.system.disk import SimulatedDirectory
from paxoskv.sim.system.nodes import CLIENT_PORT, NodeProcess, Server
from paxoskv.sim.system.world import new_client
from paxoskv.tools import host_layout
from paxoskv.wire.members import Remove
from sim.system.scripted import run

STEP_S = 0.25
_DRIVE = "drive"


class _Process(NodeProcess):
    """`paxoskv serve`, as a supervisor starts it."""

    async def _serve(self, loop):
        server = self._server
        directory_at = partial(SimulatedDirectory, server.drive, loop, bool)
        rejoin = "PAXOSKV_REJOIN" in server.variables
        startup = Startup(
            None,
            0,
            {"data": server.variables[DATA]},
            rejoin=rejoin,
            directory_at=directory_at,
            checks_founding=True,
            host=server.variables[NODE],
            insecure=True,
            host_file=Path(server.variables["PAXOSKV_CONFIG"]),
        )
        options = config.Options(rejoin=rejoin, stop_with_host=True, needs_file="--needs-file" in server.options)
        try:
            startup = file_choice.choose_file(startup, options)
            await life.serve(startup, options, partial(members.ask_to_join, connect=new_client), self)
            server.exit_code = 0
        except PaxosKVError as error:
            if loop.is_alive:
                self._cluster.world.log(server.host.name, f"exits: {error}")
                server.exit_code = 2 if isinstance(error, ConfigurationError) else 3


class Machine(Log):
    """One host. It is also its supervisor's `Children` and log."""

    traceback = flush = None

    def __init__(self, stage, folder, variables):
        self._stage, self.folder, self._variables = stage, folder, variables
        self.host = stage.world.add_host(folder.name)
        self.name, self.path = self.host.address, folder / "cluster.toml"
        self.supervisor, self.running = None, {}
        self._is_stopping, self._starts, self._mirrored = False, 0, {}
        folder.mkdir()

    def _log(self, level, event, fields):
        self._stage.world.log(self.host.name, format_fields({"supervisor": event, **fields}))
        if event == "supervisor error":
            self._stage.world.fail("exception", f"{self.host.name}: {fields}")

    def servers(self, pattern="*"):
        """Return the servers of the directories with these names that have a database."""
        found = [self._server_in(path.parent) for path in sorted(self.folder.glob(f"{pattern}/{_DRIVE}"))]
        return [server for server in found if server.drive.database.identity]

    def _server_in(self, data):
        return self._stage.cluster.servers[int((data / _DRIVE).read_text())]

    def start(self, options, variables):
        cluster, data = self._stage.cluster, Path(variables[DATA])
        assert data.parent == self.folder
        if not data.exists():
            data.mkdir()
            (data / _DRIVE).write_text(str(len(cluster.servers)))
            cluster.servers.append(Server(cluster, self.host))
        server = self._server_in(data)
        assert not server.is_running
        server.options, server.variables, server.exit_code = options, variables, None
        server.process = _Process(cluster, server)
        self._starts += 1
        self.running[self._starts] = server
        return self._starts

    def read(self, pid):
        return {"WATCHDOG": "1"} | ({"READY": "1"} if self.running[pid].node else {})

    def send_signal(self, pid, number):
        if not self._is_stopping:
            self._stage.world.fail("assertion", f"the supervisor of {self.host.name} has signalled a node")
        self.running[pid].request_stop()

    def reap(self):
        for pid, server in list(self.running.items()):
            if not server.is_running:
                del self.running[pid]
                yield pid, -signal.SIGKILL if server.exit_code is None else server.exit_code

    def _mirror(self):
        for server in self.running.values():
            if (saved := server.drive.files.get(node_files.SETTINGS)) is not self._mirrored.get(server):
                self._mirrored[server] = saved
                Path(server.variables[DATA], node_files.SETTINGS).write_bytes(msgspec.json.encode(saved))

    def step(self):
        self._mirror()
        if self.supervisor and (code := self.supervisor.step(STEP_S)) is not None:
            self._record_exit(code)

    def _record_exit(self, reason):
        self.supervisor = None
        self._stage.world.log(self.host.name, f"the supervisor exits: {reason}")
        if not self._is_stopping and any(is_member(self._stage, server) for server in self.servers()):
            self._stage.world.fail("exit", f"{self.host.name} has a member, but its supervisor has exited: {reason}")

    def boot(self):
        """Start the supervisor, unless it runs."""
        if self.supervisor is None and self.path.exists():
            self._is_stopping = False
            host = Host(self.path, self.name, {DATA: str(self.folder / "data"), **self._variables})
            try:
                self.supervisor = Supervisor(host, self, self)
            except ConfigurationError as error:
                self._record_exit(error)

    def crash(self):
        self._mirror()
        for server in self.running.values():
            server.kill()
        self.supervisor, self.running = None, {}

    async def stop(self):
        if self.supervisor:
            self._is_stopping = True
            self.supervisor.request_stop(signal.SIGTERM)
            await self._stage.until(lambda: self.supervisor is None, 30)

    def wipe(self):
        self.crash()
        for path in self.folder.glob("*/"):
            shutil.rmtree(path)


def is_member(stage, server):
    """Whether the newest map has the node on this server's drive, and the node knows that it may vote."""
    database = server.drive.database
    if database.membership is None or database.membership.joining:
        return False
    return database.identity.node in stage.cluster.map.ids


def set_nodes_per_host(count):
    return lambda nodes, last_id: host_layout.fill_hosts(nodes, count, last_id), count


def add_host(machine):
    return lambda nodes, last_id: host_layout.add_hosts(nodes, [machine.name], "", last_id), 0


def replace_host(old, new):
    return lambda nodes, last_id: host_layout.replace_host(nodes, old.name, new.name, "", last_id), 0


class Site:
    """Five machines, of which three found the cluster, and the operator's own copy of cluster.toml."""

    def __init__(self, stage, folder, mode, per_host, rejoin):
        self.stage, self.path = stage, folder / "cluster.toml"
        variables = {"PAXOSKV_REJOIN": "1"} if rejoin else {}
        self.machines = [Machine(stage, folder / f"host-{name}", variables) for name in "abcde"]
        plan = host_layout.HostPlan(per_host, CLIENT_PORT, ".", None, False)
        document = {"cluster": "simulated", "mode": mode, "epoch": 1} | ({"replicas": 3} if per_host > 1 else {})
        tables = host_layout.lay_out([machine.name for machine in self.machines[:3]], plan)
        self.texts, self.acknowledged = [], {}
        self.save(tomlkit.dumps(document | {"nodes": tables}))

    def save(self, text):
        self.path.write_text(text)
        self.texts.append(text)

    def say(self, text):
        self.stage.world.log("operator", text)

    @property
    def file(self):
        return config.load(self.path)

    @property
    def listed(self):
        names = {node.peer.host for node in self.file.nodes.values()}
        return [machine for machine in self.machines if machine.name in names]

    def machine_of(self, member):
        return next(each for each in self.machines if each.name == Address.parse(member.peer).host)

    def running(self):
        return [server for machine in self.machines for server in machine.running.values() if server.is_running]

    def connect(self):
        return new_client([f"{machine.name}:{CLIENT_PORT + 1}" for machine in self.machines])

    async def edit(self, change):
        """`paxoskv config`. Raises PaxosKVError."""
        file = self.file
        with mock.patch.object(commands, "connect", self._connect_to):
            current = await commands._fetch_stable_map([str(node.client) for node in file.nodes.values()], 5, file)
        with commands._explained():
            self.save(tomlkit.dumps(commands._edit_document(file, current, *change)))
        file = self.file
        self.say(f"writes epoch {file.epoch}: {[(node.id, str(node.client)) for node in file.nodes.values()]}")

    @staticmethod
    def _connect_to(endpoints, **options):
        return new_client([endpoints] if isinstance(endpoints, str) else endpoints, **options)

    def list_members(self):
        """Return the file with entries that are written by hand, from `paxoskv member list`."""
        tables = [
            {"id": each.id, "zone": each.zone, "client": each.client, "peer": each.peer, "data": each.client[-4:]}
            for each in self.stage.cluster.map.members
        ]
        return tomlkit.dumps(self.file.document | {"nodes": tables})

    def copy(self, *machines, text=None):
        """Copy the file to these machines, or else to those in it, and start their services."""
        for machine in machines or self.listed:
            machine.path.write_text(self.path.read_text() if text is None else text)
            machine.boot()

    async def change(self, change, within_s=20):
        """`paxoskv member`. Raises PaxosKVError, also with the last thing that it said if it takes too long."""
        said = ["no answer"]
        try:
            async with asyncio.timeout(within_s), self.connect() as kv:
                plan = await members.begin_change(kv, change, on_busy=said.append)
                await members.finish_change(kv, change, plan, lambda found: said.append(found.waiting_reason))
        except TimeoutError:
            raise Unavailable(f"still waiting: {said[-1]}") from None

    async def apply(self, within_s=20):
        await self.change(self.file.as_change(), within_s)

    async def remove_omitted(self, within_s=20):
        await self.change(Remove(tuple(sorted(set(self.stage.cluster.map.ids) - self.file.nodes.keys()))), within_s)

    async def abort(self):
        async with asyncio.timeout(60), self.connect() as kv:
            await members.abort_move(kv)

    async def supervise(self):
        while True:
            for machine in self.machines:
                machine.step()
            await asyncio.sleep(STEP_S)

    async def write(self):
        async with self.connect() as kv:
            for number in range(10**6):
                with contextlib.suppress(PaxosKVError):
                    await kv.put(f"key/{number}", str(number), timeout=2)
                    self.acknowledged[f"key/{number}".encode()] = str(number).encode()
                await asyncio.sleep(0.5)

    async def check(self):
        """Check that the cluster has the layout of the operator's file, and has lost nothing."""
        stage, wanted = self.stage, {node.id: str(node.peer) for node in self.file.nodes.values()}
        assert stage.cluster.map.move is None
        assert {member.id: member.peer for member in stage.cluster.map.members} == wanted

        def running_ids():
            return sorted([server.node.context.id if server.node else 0 for server in self.running()])

        self.copy(*[machine for machine in self.machines if machine.supervisor])
        await stage.world.wait_until(lambda: running_ids() == sorted(wanted), 30)
        assert running_ids() == sorted(wanted), "other nodes than the members run"
        assert all(is_member(stage, server) for server in self.running())
        for server in [each for machine in self.machines for each in machine.servers("*.unused-*")]:
            database = server.drive.database
            assert database.membership.joining, "a voter's directory was set aside"
            assert not any([database.journal, database.trimmed, database.records])
        async with self.connect() as kv:
            acknowledged = dict(self.acknowledged)
            found = await asyncio.gather(*map(kv.get, acknowledged))
        assert acknowledged
        assert [each and each.value for each in found] == list(acknowledged.values())


def run_site(script, folder, mode="paxos", per_host=1, rejoin=False):
    """Run `script(site)` once the cluster has formed. A failure prints the log."""
    stages = []

    async def main(stage, _):
        stages.append(stage)
        stage.cluster.check_clock_majority = bool  # It finds servers by their fixed addresses.
        site = Site(stage, folder, mode, per_host, rejoin)
        stage.cluster.map = stage.cluster.map.initial([node.as_member() for node in site.file.nodes.values()])
        site.copy()
        tasks = [asyncio.ensure_future(site.supervise()), asyncio.ensure_future(site.write())]
        await stage.until(lambda: len(site.acknowledged) > 1, 30)
        tasks.append(asyncio.ensure_future(script(site)))
        for task in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
            task.result()

    try:
        with mock.patch.object(systemd, "_notify", return_value=True):
            run(main, mode, is_formed=False)
    except AssertionError:
        print(*stages[0]._lines, sep="\n")
        raise
