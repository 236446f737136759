"""Exports a node's plain counters to Prometheus. They are read on the event loop, so each scrape is consistent."""

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from prometheus_client.core import HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from paxoskv.frontends.request_metrics import request_metrics
from paxoskv.frontends.request_stats import RequestStats
from paxoskv.runtime.families import buckets, labelled, render, scalar
from paxoskv.runtime.histogram import Histogram
from paxoskv.server.monitoring.health import Health

# Name, path in the status, and help. Names that end in _total are counters. Each mode has only some of the paths.
SCALARS: Final = (
    ("clients", "clients", "Open client connections."),
    ("clients_max", "clients_max", "Limit on client connections."),
    ("restarts_total", "restarts", "Times that `paxoskv host` has restarted this node since its own start."),
    ("requests_in_flight", "operations_in_flight", "Operations that have no result yet."),
    ("keys", "keys", "Approximate number of keys on this node, including tombstones."),
    ("tombstones", "tombstones", "Tombstones that this node's latest sweep has found. 0 on a Raft follower."),
    ("preemptions_total", "engine.preemptions", "Times that a higher ballot or term displaced this node."),
    ("forwards_total", "engine.relays_sent", "Forwards to a key's owner or the leader."),
    ("prepare_retries_total", "engine.prepare_retries", "Repeated Paxos phase 1 rounds."),
    ("read_retries_total", "engine.read_retries", "Repeated Paxos quorum reads."),
    ("message_retries_total", "engine.resends", "Requests resent to peers that had not replied."),
    ("unknown_outcomes_total", "engine.unknown_outcomes", "Writes whose outcome the engine could not determine."),
    ("overloaded_total", "engine.overloaded", "Operations rejected for lack of capacity."),
    ("admission_waiting", "admission.waiting", "Requests that wait to start, because the cluster is at its capacity."),
    ("admission_longest_wait_seconds", "admission.longest_wait_s", "Time for which the oldest of them has waited."),
    ("admission_wait_seconds_total", "admission.waited_s", "Time that requests have waited to start."),
    ("admission_refusals_total", "admission.refusals", "Requests refused because they would have waited too long."),
    ("repaired_keys_total", "engine.repaired", "Keys sent to replicas that had missed a write."),
    ("transactions_in_flight", "transactions.in_flight", "Transactions that this node is coordinating."),
    ("transaction_commits_total", "transactions.commits", "Transactions committed, with or without writes."),
    ("transaction_groups_total", "transactions.groups", "Commits that a group of transactions has shared."),
    ("transaction_grouped_total", "transactions.grouped", "Transactions that committed in such a group."),
    ("transaction_finishing_groups", "transactions.finishing_groups", "Committed groups that still have locks."),
    ("transaction_aborts_total", "transactions.aborts", "Attempts that ended without a commit."),
    ("transaction_snapshots_total", "transactions.snapshots", "Read-only transactions that needed no locks."),
    ("transaction_holds_total", "transactions.holds", "Times that keys were kept locked for a client's function."),
    ("transaction_conflicts_total", "transactions.conflicts", "Times that an attempt found a key taken."),
    ("transaction_recoveries_total", "transactions.recoveries", "Recoveries of stalled attempts that this node began."),
    ("transaction_queue_evictions_total", "transactions.evictions", "Stalled nodes removed from a key's queue."),
    ("transaction_delayed_writes_total", "transactions.refused_writes", "Single-key writes that a lock refused."),
    ("transaction_delayed_reads_total", "transactions.locked_reads", "Gets and scan pages that met a lock or a queue."),
    ("transaction_waiting_writes", "transactions.waiting_writes", "Single-key writes that wait for a transaction."),
    ("cache_keys", "cached_keys", "Records in the cache."),
    ("cache_bytes", "cached_bytes", "Size of the records in the cache."),
    ("cache_dirty_keys", "dirty_keys", "Records that await a checkpoint."),
    ("cache_loads_total", "loads", "Loads from disk after cache misses."),
    ("cache_evictions_total", "evictions", "Records evicted from the cache."),
    ("journal_bytes", "storage.journal_bytes", "Journal data that a restart would replay."),
    ("wal_bytes", "storage.wal_bytes", "Size of the SQLite write-ahead log."),
    ("write_stall_seconds_total", "write_stall_s", "Time that writes have waited for checkpoints."),
    ("scrub_timestamp_seconds", "scrubbed_at", "When this node last finished a scrub, or 0."),
    ("damage_rejoins", "damage_rejoins", "Rejoins after damage whose damaged-* subdirectory still exists."),
    ("damaged_rows_total", "damaged_rows", "Damaged rows found in this data directory, also before a restart."),
    ("rebuilds_total", "rebuilds", "Times that a start has rebuilt this data directory's damaged database."),
    ("blank_keys", "engine.blank_keys", "Keys whose copy this node has lost to damage, and has not repaired yet."),
    ("repaired_blanks_total", "engine.repaired_blanks", "Such keys that it has repaired from the other replicas."),
    ("corrupt_frames_total", "corrupt_frames", "Frames from peers that failed their checksum."),
    ("conflicting_messages_total", "engine.conflicting_messages", "Peers' messages that contradicted stored state."),
    ("map_epoch", "membership.epoch", "Epoch of the cluster map."),
    ("move_active", "membership.moving", "Whether a move is in progress."),
    ("restore_unfinished", "restore_unfinished", "Whether a restore is running or was interrupted."),
    ("raft_term", "raft.term", "Current Raft term."),
    ("raft_leader", "raft.leader", "Node id of the Raft leader, or 0 if none is known."),
    ("raft_commit_index", "raft.commit_index", "Highest log index known to be committed."),
    ("raft_applied_index", "raft.applied_index", "Highest log index applied on this node."),
)
_DISK_STATES: Final = ("ok", "full", "hangs", "behind")


@dataclass(eq=False)
class Scrape(Collector):
    """The inputs of one scrape."""

    status: dict[str, Any]
    health: Health
    requests: RequestStats
    commits: Histogram
    redis_queued_bytes: int = 0

    def render(self) -> bytes:
        """Return the node's and the process's metrics in the text format."""
        return render(self)

    def collect(self) -> Iterator[Metric]:
        """Yield the node's metrics."""
        names = ("cluster", "node", "mode", "build", "release")
        yield labelled("node_info", "The node's identity.", names, {tuple(str(self.status[n]) for n in names): 1})
        for name, path, text in SCALARS:
            section, _, field = path.rpartition(".")
            values = self.status.get(section, {}) if section else self.status
            if field in values:
                yield scalar(name, text, values[field] or 0)
        text = "Memory blocks that Python has allocated. Unlike resident memory, this excludes freed heap."
        yield scalar("python_blocks", text, sys.getallocatedblocks())
        yield from request_metrics(self.requests)
        text = "Size of the Redis commands that were received and have not started."
        yield scalar("redis_queued_bytes", text, self.redis_queued_bytes)
        yield from self._collect_disk()
        yield from self._collect_cluster()
        yield from self._collect_clocks()
        yield from self._collect_findings()
        yield self._collect_lag()

    def _collect_disk(self) -> Iterator[Metric]:
        text = "Time to make a batch of journal rows durable."
        yield HistogramMetricFamily("paxoskv_commit_duration_seconds", text, buckets(self.commits), self.commits.sum_s)
        states = {(state,): state == self.status["disk"] for state in _DISK_STATES}
        yield labelled("disk_state", "Whether the disk is in this state.", ("state",), states)
        total, available = self.status["disk_size_bytes"], self.status["disk_available_bytes"]
        if total is not None and available is not None:
            yield scalar("disk_size_bytes", "Size of the data directory's file system.", total)
            yield scalar("disk_available_bytes", "Free space on the data directory's file system.", available)

    def _collect_cluster(self) -> Iterator[Metric]:
        text = "Further node failures that every slot survives. Negative if some key has no quorum."
        yield scalar("tolerated_failures", text, self.health.tolerated_failures)
        yield scalar("members", "Members of the cluster.", len(self.health.members))
        enabled = {(name,): name in self.status["features"] for name in self.status["capabilities"]}
        yield labelled("feature_enabled", "Whether the cluster has enabled this feature.", ("feature",), enabled)
        peers = self.status["peers"].items()
        up = {(node,): peer["state"] == "up" for node, peer in peers}
        yield labelled("peer_up", "Whether the peer is connected and responds.", ("peer",), up)
        for fate in ("sent", "dropped"):
            frames = {(node,): peer[f"{fate}_frames"] for node, peer in peers}
            yield labelled(f"peer_{fate}_frames_total", f"Frames for the peer that were {fate}.", ("peer",), frames)
        for own in self.status["membership"]["members"]:
            if own["id"] == self.status["node"]:
                yield scalar("slots_ratio", "Fraction of all slots assigned to this node.", own["share"])
                yield scalar("move_progress_ratio", "This node's progress in the current move.", own["progress"])
                yield scalar("move_copied_keys", "Keys that this node has copied in this move.", own["copied_keys"])

    def _collect_clocks(self) -> Iterator[Metric]:
        clock = self.status["clock"]
        yield scalar("time_known", "Whether this node knows the cluster time.", clock["known"])
        own = {} if clock["offset_s"] is None else {(): clock["offset_s"]}
        yield labelled("clock_offset_seconds", "This node's system clock minus the cluster time.", (), own)
        offsets = {(node,): peer["clock_offset_s"] for node, peer in self.status["peers"].items()}
        known = {labels: offset for labels, offset in offsets.items() if offset is not None}
        yield labelled("peer_clock_offset_seconds", "The peer's system clock minus the cluster time.", ("peer",), known)

    def _collect_lag(self) -> Metric:
        if self.status["mode"] == "raft":
            name, text = "lag_entries", "Log entries that a lagging member has not confirmed."
        else:
            name, text = "lag_keys", "Estimated keys that a lagging member has yet to compare or receive."
        estimates = {(str(each.node),): each.lag_entries or each.lag_keys for each in self.health.members}
        return labelled(name, text, ("member",), {labels: count for labels, count in estimates.items() if count})

    def _collect_findings(self) -> Iterator[Metric]:
        found = {(each.kind, each.severity, str(each.node or "")): 1 for each in self.health.findings}
        text = "A health finding about a member, or about the cluster if the member is empty."
        yield labelled("finding", text, ("kind", "severity", "member"), found)
        if (end := self.status["certificate_expires_at"]) is not None:
            text = "When this node's certificate or its CA expires, in seconds since the Unix epoch."
            yield scalar("certificate_expiry_timestamp_seconds", text, end)
            text = "From when this node's certificate or its CA counts as expiring, in seconds since the Unix epoch."
            yield scalar("certificate_warning_timestamp_seconds", text, self.status["certificate_warning_at"])
