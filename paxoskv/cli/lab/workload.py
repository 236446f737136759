"""The workload options that `bench` and `compare` share."""

from collections.abc import Callable
from typing import Any, Final

import click

from paxoskv.cli import Number, Seconds
from paxoskv.cli.params import Keyword, Size
from paxoskv.tools.load.plan import Plan

# The scan ratio and maximum scan length of YCSB workload E.
_SCANS: Final = 0.95
_SCAN_LENGTH: Final = 100


_OPTIONS: Final = (
    click.option(
        "--clients",
        type=click.IntRange(1, 100_000),
        metavar="N",
        default=256,
        show_default=True,
        help="Number of clients, each with one operation in flight. Ignored with --rate.",
    ),
    click.option(
        "--processes",
        type=click.IntRange(1, 64),
        metavar="N",
        default=1,
        show_default=True,
        help="Number of load generator processes.",
    ),
    click.option(
        "--warmup",
        type=Seconds(0),
        metavar="SECONDS",
        default=0.0,
        show_default=True,
        help="Length of the unmeasured warm-up.",
    ),
    click.option(
        "--timeout",
        type=Seconds(0.01, 3600),
        metavar="SECONDS",
        default=5.0,
        envvar="PAXOSKV_TIMEOUT",
        show_default=True,
        help="Time limit for each operation.",
    ),
    click.option(
        "--keys",
        type=click.IntRange(1, 100_000_000),
        metavar="N",
        default=10_000,
        show_default=True,
        help="Number of distinct keys. Each uses about 70 bytes per process.",
    ),
    click.option(
        "--value-size",
        type=Size(minimum=0),
        default=64,
        show_default=True,
        help="Size of each written value, such as 100 or 1.5Ki.",
    ),
    click.option(
        "--read-ratio",
        type=Number(0, 1),
        metavar="SHARE",
        help="Fraction of operations that are gets, or scans with --op scan.  [default: 0; 0.95 with --op scan]",
    ),
    click.option(
        "--distribution",
        type=Keyword(["uniform", "zipf", "latest", "one-key", "sequential"]),
        default="uniform",
        show_default=True,
        help="How keys are chosen. zipf favours a few keys. latest inserts new keys and mostly reads recent ones. "
        "one-key uses a single key. sequential cycles through the keys.",
    ),
    click.option(
        "--op",
        type=Keyword(["put", "incr", "rmw", "scan"]),
        default="put",
        show_default=True,
        help="Operation mixed with the reads. rmw (read-modify-write) retries a get and a conditional put until it "
        "succeeds. scan mixes range scans with inserts.",
    ),
    click.option(
        "--scan-length",
        type=click.IntRange(1, 1_000_000),
        metavar="N",
        help="With --op scan, read 1 to N keys per scan, chosen uniformly.  [default: 100]",
    ),
    click.option(
        "--route",
        type=Keyword(["key", "any"]),
        help="How requests choose a node. key routes like the Python client, by the cluster's routing setting. "
        "any keeps each client on one node until it is refused.  [default: key; any with --distribution one-key]",
    ),
    click.option(
        "--rate",
        type=Number(0),
        metavar="N",
        default=0.0,
        help="Send N operations per second in an open loop, measuring latency from each scheduled time. Beyond 100,000 "
        "in flight, they count as `not-sent`.  [default: closed loop]",
    ),
    click.option(
        "--seed",
        type=int,
        metavar="N",
        default=0,
        show_default=True,
        help="Random seed for key and operation selection.",
    ),
    click.option("--prefix", default="bench/", metavar="TEXT", show_default=True, help="Prefix of all benchmark keys."),
    click.option(
        "--load/--no-load",
        default=True,
        help="Write every key once before measuring. Use --no-load and a new --prefix to measure first writes.  "
        "[default: load]",
    ),
)


def workload_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options that `plan_of` takes."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def plan_of(
    endpoints: list[str],
    duration: float,
    *,
    clients: int,
    processes: int,
    warmup: float,
    timeout: float,
    keys: int,
    value_size: int,
    read_ratio: float | None,
    distribution: str,
    op: str,
    scan_length: int | None,
    route: str | None,
    rate: float,
    seed: int,
    prefix: str,
    load: bool,
) -> Plan:
    """Validate the options and apply their defaults."""
    if op != "scan" and scan_length is not None:
        raise click.UsageError("--scan-length applies only to scans; add --op scan")
    if op == "scan" and read_ratio == 0:
        raise click.UsageError("--op scan with --read-ratio 0 makes no scan at all: the ratio is that of scans")
    if op == "scan" and distribution == "one-key":
        raise click.UsageError("--op scan reads many keys, and --distribution one-key has one; take another one")
    if distribution == "latest" and op in ("incr", "rmw"):
        raise click.UsageError(f"with --distribution latest writes insert new keys, and --op {op} changes old ones")
    if rate and rate * duration <= 1:
        raise click.UsageError(f"at --rate {rate:g} no operation is due within --duration {duration:g}; raise one")
    return Plan(
        endpoints=endpoints,
        clients=clients,
        duration_s=duration,
        warmup_s=warmup,
        keys=keys,
        value_size=value_size,
        read_ratio=(_SCANS if op == "scan" else 0.0) if read_ratio is None else read_ratio,
        distribution=distribution,
        op=op,
        scan_length=scan_length or _SCAN_LENGTH,
        route=route or ("any" if distribution == "one-key" else "key"),
        rate=rate,
        seed=seed,
        prefix=prefix,
        load=load,
        timeout_s=timeout,
        # Every process needs at least one client.
        parts=processes if rate else min(processes, clients),
    )
