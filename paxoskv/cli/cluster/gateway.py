"""`paxoskv gateway`: serve the Redis and HTTP APIs beside an application."""

from pathlib import Path

import click

from paxoskv.cli import check_asserts, is_given, json_option
from paxoskv.cli.cluster.service import ServiceCommand, api_hosts_of, exit_on_shutdown_signals
from paxoskv.cli.data.keys import endpoints_option
from paxoskv.cli.params import Keyword
from paxoskv.client.client import connect
from paxoskv.client.nodes.credentials import Credentials
from paxoskv.core.address import Address
from paxoskv.gateway.listeners import Place, check_exposure, default_places, parse_place
from paxoskv.runtime import loops
from paxoskv.runtime.logs import LEVELS

_PLACE = "HOST:PORT|unix:PATH"


def _to_place(context: click.Context, parameter: click.Parameter, text: str | None) -> Place | None:
    try:
        return parse_place(text) if text else None
    except (ValueError, RuntimeError) as error:  # The latter is for an unknown user after a ~.
        raise click.BadParameter(str(error)) from None


def _to_address(context: click.Context, parameter: click.Parameter, text: str | None) -> Address | None:
    try:
        return Address.parse(text) if text else None
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command(cls=ServiceCommand, short_help="Serve Redis and HTTP clients without stalls.")
@endpoints_option
@click.option(
    "--listen-redis",
    metavar=_PLACE,
    envvar="PAXOSKV_GATEWAY_LISTEN_REDIS",
    callback=_to_place,
    help="Serve the Redis protocol here.  [default without --listen-api: 127.0.0.1:6379, or with a login "
    "unix:paxoskv-redis.sock]",
)
@click.option(
    "--listen-api",
    metavar=_PLACE,
    envvar="PAXOSKV_GATEWAY_LISTEN_API",
    callback=_to_place,
    help="Serve the HTTP API here.  [default without --listen-redis: 127.0.0.1:8080, or with a login "
    "unix:paxoskv-api.sock]",
)
@click.option(
    "--listen-http",
    metavar="HOST:PORT",
    envvar="PAXOSKV_GATEWAY_LISTEN_HTTP",
    callback=_to_address,
    help="Serve metrics and probes, but no keys, on this address, without authentication.  [default: off]",
)
@click.option(
    "--socket-mode",
    type=click.Choice(["600", "660", "666"]),
    default="600",
    show_default=True,
    envvar="PAXOSKV_GATEWAY_SOCKET_MODE",
    help="Who may open a Unix socket: its owner, its group too, or every user.",
)
@click.option(
    "--trust-local-users",
    is_flag=True,
    envvar="PAXOSKV_GATEWAY_TRUST_LOCAL_USERS",
    help="With a login, allow loopback ports, and use them by default. Every process on this machine then has "
    "the login's rights.",
)
@click.option(
    "--trust-network",
    is_flag=True,
    envvar="PAXOSKV_GATEWAY_TRUST_NETWORK",
    help="Allow any address. Whoever reaches it has the gateway's rights, without a password or TLS.",
)
@click.option(
    "--api-host",
    "api_hosts",
    envvar="PAXOSKV_GATEWAY_API_HOST",
    metavar="NAME",
    multiple=True,
    help="Another host name by which clients may call the API. May be repeated.",
)
@click.option(
    "--redis-serial/--no-redis-serial",
    default=True,
    envvar="PAXOSKV_REDIS_SERIAL",
    help="Have each Redis connection's commands take effect in their order, as in Redis. This is the default. "
    "--no-redis-serial is faster for pipelines, but keeps only the order of the commands on each key.",
)
@click.option(
    "--no-scripts",
    is_flag=True,
    envvar="PAXOSKV_NO_SCRIPTS",
    help="Refuse Lua scripts from Redis clients. MULTI and EXEC keep working.",
)
@click.option(
    "--log-level",
    type=Keyword(LEVELS, aliases={"warn": "warning"}),
    default="info",
    show_default=True,
    envvar="PAXOSKV_LOG_LEVEL",
    help="Minimum severity to log.",
)
@click.option("--stop-with-stdin", is_flag=True, hidden=True, help="Stop when standard input ends.")
@json_option("Report an error as one JSON object.")
def gateway(
    endpoints: str,
    listen_redis: Place | None,
    listen_api: Place | None,
    listen_http: Address | None,
    socket_mode: str,
    trust_local_users: bool,
    trust_network: bool,
    api_hosts: tuple[str, ...],
    redis_serial: bool,
    no_scripts: bool,
    log_level: str,
    stop_with_stdin: bool,
    as_json: bool,
) -> None:
    """Serve the Redis and HTTP APIs beside an application, so that a failed node stalls none of its calls.

    The gateway stores nothing. It reaches the cluster as the Python client does: it resends a slow call through another
    node, applies each write at most once, and sends each key to its shard. It starts even if the cluster is down.

    Callers need no login, and all have the rights of the gateway's own. SIGTERM or Ctrl-C stops the gateway after it
    has answered the calls that it has received.

    \b
    Examples:
        paxoskv gateway --endpoints a:7401,b:7401,c:7401
        paxoskv gateway --user app --tls-ca ca.crt --listen-redis unix:kv.sock
    """
    exit_on_shutdown_signals()
    check_asserts()
    # This import is slow, so it follows the signal handlers.
    from paxoskv.frontends.redis.pipeline import OPERATION_S_MAX
    from paxoskv.gateway import process
    from paxoskv.gateway.service import Settings

    user = Credentials.resolve(tls=False).user
    if listen_redis is None and listen_api is None:
        listen_redis, listen_api = default_places(bool(user) and not trust_local_users)
    places = {"--listen-redis": listen_redis, "--listen-api": listen_api}
    if listen_redis == listen_api:
        raise click.UsageError("--listen-redis and --listen-api need different addresses")
    if is_given("socket_mode") and not any([isinstance(place, Path) for place in places.values()]):
        raise click.UsageError("--socket-mode needs a Unix socket, as in --listen-redis unix:PATH")
    for option, place in places.items():
        if place is not None:
            check_exposure(option, place, user, trust_local_users, trust_network)
    settings = Settings(
        listen_redis,
        listen_api,
        listen_http,
        has_login=bool(user),
        socket_mode=int(socket_mode, 8),
        api_hosts=api_hosts_of(api_hosts),
        runs_scripts=not no_scripts,
        redis_serial=redis_serial,
    )
    client = connect(endpoints, timeout=OPERATION_S_MAX)
    raise SystemExit(loops.run(lambda: process.serve(client, settings, log_level, stop_with_stdin)))
