"""A Redis client for scripts that run real nodes in virtual time."""

import asyncio

from sim.system.scripted import run

from paxoskv.core.address import Address


class Client:
    """A connection to one node. A call pipelines commands and returns their replies as text, numbers and lists."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    def send(self, *commands):
        for command in commands:
            words = [str(word).encode() for word in (command.split() if isinstance(command, str) else command)]
            self.writer.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in words))

    async def __call__(self, *commands):
        self.send(*commands)
        return [await self.read() for _ in commands]

    async def transact(self, *commands):
        return (await self("MULTI", *commands, "EXEC"))[-1]

    async def read(self):
        line = (await self.reader.readuntil(b"\r\n"))[:-2].decode()
        if line[0] in "+-":
            return line
        number = int(line[1:])
        if line[0] == ":" or number < 0:
            return number if line[0] == ":" else None
        if line[0] == "$":
            return (await self.reader.readexactly(number + 2))[:-2].decode()
        return [await self.read() for _ in range(number)]


def run_with_clients(script, mode="paxos", via=(1, 2, 3), **options):
    """Run `script(stage, *clients)` with a client of each of these nodes."""

    async def main(stage, kv):
        endpoints = [Address.parse(stage.cluster.first_endpoints[node - 1]) for node in via]
        clients = [Client(*await asyncio.open_connection(*endpoint)) for endpoint in endpoints]
        await script(stage, *clients)
        for client in clients:
            client.writer.close()

    run(main, mode, **options)
