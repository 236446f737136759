"""With the guide's settings, a client does not resend a write whose reply is lost, and reconnects."""

import os
import subprocess
import sys

import pytest
from harness.proxies import losing_replies
from libraries.catalog import read_tested_settings

pytestmark = pytest.mark.cluster("gateway")

# Each program increments the key "lost", prints "failed" if that raises an error, and then prints the key's value.
NODE = """
client.on("error", () => {});
const ready = () => new Promise((resolve) => client.once("ready", resolve));
await Promise.all([ready(), client.connect()]);
await Promise.all([ready(), client.incr("lost").catch(() => console.log("failed"))]);
console.log(await client.get("lost"));
process.exit();
"""
PHP = """
try { $client->incr("lost"); } catch (Exception $error) { echo "failed\\n"; }
echo $client->get("lost"), "\\n";
"""
PYTHON = """
import asyncio, inspect, redis.asyncio
from redis.backoff import NoBackoff
from MODULE.retry import Retry

async def finish(result):
    return await result if inspect.isawaitable(result) else result

async def main():
    client = MODULE.Redis(host="127.0.0.1", port=PORT, SETTINGS)
    try:
        await finish(client.incr("lost"))
    except redis.ConnectionError:
        print("failed")
    print(int(await finish(client.get("lost"))))

asyncio.run(main())
"""
RUBY = """
require "redis"
client = Redis.new(host: "127.0.0.1", port: PORT, SETTINGS)
begin; client.incr("lost"); rescue Redis::BaseConnectionError; puts "failed"; end
puts client.get("lost")
"""
PROGRAMS = {
    "redis-py": [sys.executable, "-c", PYTHON.replace("MODULE", "redis")],
    "redis-py:asyncio": [sys.executable, "-c", PYTHON.replace("MODULE", "redis.asyncio")],
    "ioredis": [
        *("node", "--input-type=module", "-e"),
        'import Redis from "ioredis"; const client = new Redis(PORT, "127.0.0.1", {lazyConnect: true, SETTINGS});'
        + NODE,
    ],
    "node-redis": [
        *("node", "--input-type=module", "-e"),
        'import {createClient} from "redis"; const client = createClient({url: "redis://127.0.0.1:PORT", SETTINGS});'
        + NODE,
    ],
    "redis-rb": ["ruby", "-e", RUBY],
    "phpredis": ["php", "-r", '$client = new Redis(); $client->connect("127.0.0.1", PORT); SETTINGS;' + PHP],
    "Predis": [
        *("php", "-d", "error_reporting=E_ERROR", "-r"),
        'require "Predis/autoload.php";'
        '$client = new Predis\\Client(["host" => "127.0.0.1", "port" => PORT, SETTINGS]);' + PHP,
    ],
}


def test_the_guide_says_which_rows_are_tested():
    assert read_tested_settings().keys() == {name.partition(":")[0] for name in PROGRAMS}


@pytest.mark.parametrize("name", PROGRAMS)
def test_an_increment_whose_reply_is_lost_counts_once(name, gateway_port, node_folder):
    *command, program = PROGRAMS[name]
    settings = read_tested_settings()[name.partition(":")[0]]
    with losing_replies([gateway_port], b"lost") as ([port], _):
        done = subprocess.run(
            [*command, program.replace("PORT", str(port)).replace("SETTINGS", settings)],
            cwd=node_folder,
            env={"PATH": os.environ["PATH"], "LANG": "C.UTF-8"},
            capture_output=True,
            text=True,
            timeout=60,
        )
    assert done.stdout.split() == ["failed", "1"], done.stderr
