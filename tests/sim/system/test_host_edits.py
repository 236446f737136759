"""Any sequence of edits ends in the last file's layout, if the operator takes the steps that the errors name."""

import asyncio
import random

import pytest

from paxoskv.client.admin import members
from paxoskv.core.errors import ConfigurationError, PaxosKVError
from paxoskv.host.supervisor import RESTART_S_MIN
from sim.system.hosts import add_host, replace_host, run_site, set_nodes_per_host

ATTEMPTS_MAX = 10


class Operator:
    """Makes random edits, and finishes few of them."""

    def __init__(self, site, rng):
        self.site, self.rng, self.cluster = site, rng, site.stage.cluster
        self.last_edit = self.resize()
        self.pending, self.wiped = [], []

    def resize(self):
        return set_nodes_per_host(1 if self.site.file.mode == "raft" else self.rng.choice((1, 2, 2, 3)))

    def lost(self):
        """Return the members whose directories were deleted."""
        drives = [server.drive.database for machine in self.site.machines for server in machine.servers()]
        disks = {name for each in drives for name in (each.uuid, each.membership and each.membership.disk)}
        founders = {each.identity.node for each in drives if each.membership and not each.membership.joining}
        listed = self.cluster.map.members
        return [each for each in listed if (each.disk not in disks if each.disk else each.id not in founders)]

    def in_background(self, action, delay_s=0):
        async def act():
            await asyncio.sleep(delay_s)
            try:
                await action()
            except PaxosKVError as error:
                self.site.say(f"gets: {error}")

        self.pending.append(asyncio.ensure_future(act()))

    async def edit(self):
        site, rng = self.site, self.rng
        listed = site.listed
        old, new = rng.choice(listed), rng.choice([each for each in site.machines if each not in listed] or listed)
        changes = [self.resize(), self.resize(), add_host(new), replace_host(old, new), replace_host(old, old)]
        change = rng.choice(changes)
        await site.edit(change)
        self.last_edit = change

    async def edit_and_copy(self):
        await self.edit()
        self.site.copy()

    async def undo(self):
        self.site.save(self.site.texts[-2:][0])
        self.site.copy()

    async def edit_and_copy_unevenly(self):
        await self.edit()
        text = self.site.path.read_text()
        for machine in self.site.listed:

            async def copy(machine=machine):
                self.site.copy(machine, text=text)

            if self.rng.random() < 0.7:
                self.in_background(copy, self.rng.choice((0, 10 * self.rng.random())))

    async def copy_wrong_file(self):
        machine = self.rng.choice(self.site.listed)
        self.site.copy(machine, text=self.rng.choice(["[[nodes", "", *self.site.texts]))
        if self.rng.random() < 0.5:
            machine.crash()
            machine.boot()

    async def restart_host(self):
        machine = self.rng.choice(self.site.listed)
        if self.rng.random() < 0.5:
            await machine.stop()
        machine.crash()
        machine.boot()

    async def kill_node(self):
        if running := self.site.running():
            self.rng.choice(running).kill()

    async def lose_host(self):
        """Delete a host's data, if the other hosts have all keys."""
        if self.cluster.map.move is None and not self.lost() and await self.is_healthy():
            machine = self.rng.choice(self.site.listed)
            self.site.say(f"wipes {machine.host.name}")
            machine.wipe()
            machine.boot()
            self.wiped.append(machine)

    async def is_healthy(self):
        async with self.site.connect() as kv:
            found = await members.list_members(kv)
        is_active = all(each.up and each.state == "active" for each in found.members)
        return is_active and found.epoch == self.cluster.map.epoch and not found.moving and found.tolerated_failures > 0

    async def apply(self):
        await self.site.apply(self.rng.choice((0.05, 1, 8)))

    async def remove(self):
        if self.site.file.nodes.keys() < set(self.cluster.map.ids):
            await self.site.remove_omitted(self.rng.choice((0.05, 1, 8)))

    async def overtake(self):
        """Apply an edit at about the moment at which its new nodes see the next one."""
        await self.edit_and_copy()
        earlier = self.site.file.as_change()
        await asyncio.sleep(5)
        await self.edit_and_copy()
        self.in_background(lambda: self.site.change(earlier, 3), self.rng.random())

    async def make_a_mess(self, steps):
        actions = [self.edit_and_copy, self.edit_and_copy_unevenly, self.apply, self.apply, self.remove, self.overtake]
        actions += [self.undo, self.copy_wrong_file, self.restart_host, self.kill_node, self.lose_host]
        for action in [self.edit_and_copy, *self.rng.choices(actions, k=steps)]:
            self.site.say(action.__name__)
            try:
                await action()
            except PaxosKVError as error:
                self.site.say(f"gets: {error}")
            await asyncio.sleep(self.rng.choice((0, 1, 5)) * (0.5 + self.rng.random()))
        await asyncio.gather(*self.pending)

    async def finish(self):
        """Copy the file and apply it. After an error, take the step that it names."""
        site, error = self.site, ""
        for _ in range(ATTEMPTS_MAX):
            try:
                if error:
                    await self.follow(error)
                site.copy()
                await site.apply()
                if not (lost := self.lost()):
                    return
                error = ""
                await self.replace(lost)  # As `health` advises.
            except PaxosKVError as raised:
                site.say(f"finishes, and gets: {raised}")
                error = str(raised)
        raise AssertionError("the steps that the errors name lead nowhere")

    async def replace(self, lost):
        machine = self.site.machine_of(lost[0])
        self.last_edit = replace_host(machine, machine)
        await self.site.edit(self.last_edit)

    async def follow(self, error):
        site, current = self.site, self.cluster.map
        new = {str(node.peer) for node in site.file.nodes.values() if node.id > current.last_id}
        replaced = [site.machine_of(member) for member in current.members if member.peer in new]
        if "member abort" in error:
            await site.abort()
            if "if lost" in error and (lost := self.lost()):
                await self.replace(lost)
        elif "paxoskv config" in error or "give it an id above" in error:
            await self.repeat_edit()
        elif "use the newest file" in error:
            complete = [text for text in self.site.texts if all(member.peer in text for member in current.members)]
            site.save(complete[-1] if complete else site.list_members())
            await self.repeat_edit()
        elif "member remove" in error:
            await site.remove_omitted()
        elif lost := [member for member in self.lost() if site.machine_of(member) not in replaced]:
            await self.replace(lost)
        elif "restore" in error:
            await asyncio.sleep(RESTART_S_MIN + 1)  # The supervisor does that.
        elif "is not running yet" in error and replaced:
            replaced[0].wipe()  # The new nodes of `replace-host` need empty directories.
        else:
            assert "member list" in error or "repeat the command" in error, f"no next step: {error}"

    async def repeat_edit(self):
        try:
            await self.site.edit(self.last_edit)
        except ConfigurationError as error:
            if "use the newest file" in str(error):
                raise
            await self.site.edit(self.resize())  # It has been applied, or is about a host that has left.


def run_sequence(seed, folder):
    rng = random.Random(seed)
    mode = "raft" if seed % 4 == 3 else "paxos"

    async def script(site):
        operator = Operator(site, rng)
        await operator.make_a_mess(rng.randint(2, 7))
        await operator.finish()
        # A node that has a lost member's id is refused, but is no applicant, so it waits until it is stopped.
        for machine in [each for each in operator.wiped if each not in site.listed]:
            machine.crash()
        await site.check()

    run_site(script, folder, mode, per_host=1 if mode == "raft" else rng.choice((1, 1, 2)), rejoin=rng.random() < 0.5)


@pytest.mark.parametrize("seed", [1, 2, 3, 8])
def test_a_random_sequence_of_edits_ends_in_the_last_layout(seed, tmp_path):
    run_sequence(seed, tmp_path)


@pytest.mark.parametrize("first", range(80, 120, 10))
def test_a_longer_search_finds_no_sequence_that_ends_otherwise(first, tmp_path):
    for seed in range(first, first + 10):
        (folder := tmp_path / str(seed)).mkdir()
        run_sequence(seed, folder)
