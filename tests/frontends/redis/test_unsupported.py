"""The log names each unsupported command and database once, because some libraries hide the error."""


async def logged(server, *commands):
    reader, writer = await server.connect()
    writer.write("\r\n".join([*commands, "QUIT", ""]).encode())
    await reader.read()
    calls = server.host.resources.log.warning.call_args_list
    return [(call.args[0].removeprefix("unsupported "), call.kwargs.get("name")) for call in calls]


async def test_each_name_is_logged_once_and_without_its_arguments(server):
    script = "EVAL \"return redis.pcall('zadd', KEYS[1], 1, 'secret')\" 1 k"
    commands = [
        "HSET k secret 1",
        "hset k f 2",
        "PUBLISH c m",
        "CLIENT PAUSE 1",
        "GET",
        "SELECT 1",
        "SELECT 1",
        "SELECT 0",
    ]
    assert await logged(server, *commands, "p4ssw0rd!", "MULTI", "LPUSH k v", "EXEC", script, script) == [
        *[("command", name) for name in ("HSET", "PUBLISH", "CLIENT PAUSE")],
        ("database", "1"),
        *[("command", name) for name in ("(malformed)", "LPUSH", "ZADD")],
    ]


async def test_the_number_of_names_is_limited(server):
    events = await logged(server, *[f"SELECT {number}" for number in range(1, 500)])
    assert (len(events), events[-1]) == (101, ("names are no longer logged", None))


async def test_a_client_without_a_login_logs_nothing(server):
    server.host.access.install(None)
    assert await logged(server, "HSET k f 1", "SELECT 1") == []
