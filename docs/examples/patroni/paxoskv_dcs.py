"""A configuration store (DCS) for Patroni. Install this file as `patroni/dcs/paxoskv.py`.

Patroni's main loop renews the leader key, so the key expires if that loop hangs. A lock or a lease would not do:
the client renews those in the background.
"""

import json
import logging
from collections.abc import Callable
from typing import Any

from patroni import dcs
from patroni.exceptions import DCSError

import paxoskv.sync

log = logging.getLogger(__name__)
NAMES = ("initialize", "config", "leader", "status", "failover", "sync", "history", "failsafe")


class PaxosKV(dcs.AbstractDCS):
    def __init__(self, config: dict[str, Any], mpp: Any) -> None:
        super().__init__(config, mpp)
        self.set_ttl(config.get("ttl", 30))
        self.set_retry_timeout(config.get("retry_timeout", 10))
        options = {name: config[name] for name in ("endpoints", "tls", "user", "password") if name in config}
        self._kv = paxoskv.sync.connect(**options, wait=False)

    @property
    def ttl(self) -> int:
        return self._ttl

    def set_ttl(self, ttl: int) -> None:
        self._ttl = ttl

    def set_retry_timeout(self, retry_timeout: int) -> None:
        self._timeout = retry_timeout / 2  # Loading the cluster and renewing the leader key take up to two calls each.

    def _load_cluster(self, path: str, loader: Callable[[str], Any]) -> Any:
        try:
            return loader(path)
        except paxoskv.PaxosKVError as error:
            raise DCSError(str(error)) from error

    def _postgresql_cluster_loader(self, path: str) -> dcs.Cluster:
        # A scan is not atomic, so it only finds the members' names. The snapshot reads all keys at one moment.
        view = self._kv.view(path, paxoskv.TextCodec())
        names = [*NAMES, *view.scan_keys("members/", timeout=self._timeout)]
        entries = zip(names, view.snapshot(names, timeout=self._timeout), strict=True)
        found = {name: (version, value) for name, (value, version) in entries if value is not None}

        def parse(name: str, function: Callable[[int, str], Any], default: Any = None) -> Any:
            return function(*found[name]) if name in found else default

        def member(name: str) -> dcs.Member:
            version, value = found.get(f"members/{name}", (-1, "{}"))
            return dcs.Member.from_node(version, name, None, value)

        return dcs.Cluster(
            initialize=parse("initialize", lambda _, value: value),
            config=parse("config", dcs.ClusterConfig.from_node),
            leader=parse("leader", lambda version, name: dcs.Leader(version, None, member(name))),
            status=parse("status", lambda _, value: dcs.Status.from_node(value), dcs.Status.empty()),
            members=[member(name.removeprefix("members/")) for name in found if name not in NAMES],
            failover=parse("failover", dcs.Failover.from_node),
            sync=parse("sync", dcs.SyncState.from_node, dcs.SyncState.empty()),
            history=parse("history", dcs.TimelineHistory.from_node),
            failsafe=parse("failsafe", lambda _, value: json.loads(value)),
        )

    def _mpp_cluster_loader(self, path: str) -> dict[int, dcs.Cluster]:
        raise NotImplementedError("this store does not support Citus")

    def _claim_leader(self, expected: str | None) -> bool:
        try:
            self._kv.cas(self.leader_path, expected, self._name, ttl=self._ttl, timeout=self._timeout)
        except paxoskv.ConditionFailed:
            return False
        except paxoskv.PaxosKVError as error:
            raise DCSError(str(error)) from error  # Patroni tells an outage from a lost race.
        return True

    def _write(self, call: Callable[..., int], *arguments: str, **options: Any) -> int:
        """Return the result of a write, or False if it has failed or its outcome is unknown."""
        try:
            return call(*arguments, **options, timeout=self._timeout)
        except paxoskv.PaxosKVError as error:
            log.warning("the write to %s is not confirmed: %s", arguments[0], error)
            return False

    def attempt_to_acquire_leader(self) -> bool:
        return self._claim_leader(None)

    def _update_leader(self, leader: dcs.Leader) -> bool:
        return self._claim_leader(self._name) or self._claim_leader(None)

    def take_leader(self) -> bool:
        return bool(self._write(self._kv.put, self.leader_path, self._name, ttl=self._ttl))

    def _delete_leader(self, leader: dcs.Leader) -> bool:
        return bool(self._write(self._kv.delete, self.leader_path, if_value=self._name))

    def touch_member(self, data: dict[str, Any]) -> bool:
        return bool(self._write(self._kv.put, self.member_path, json.dumps(data), ttl=self._ttl))

    def initialize(self, create_new: bool = True, sysid: str = "") -> bool:
        return bool(self._write(self._kv.put, self.initialize_path, sysid, if_version=0 if create_new else None))

    def cancel_initialization(self) -> bool:
        return bool(self._write(self._kv.delete, self.initialize_path))

    def set_sync_state_value(self, value: str, version: int | None = None) -> int:
        return self._write(self._kv.put, self.sync_path, value, if_version=version)

    def delete_sync_state(self, version: int | None = None) -> bool:
        return bool(self._write(self._kv.delete, self.sync_path, if_version=version))

    def set_config_value(self, value: str, version: int | None = None) -> bool:
        return bool(self._write(self._kv.put, self.config_path, value, if_version=version))

    def set_failover_value(self, value: str, version: int | None = None) -> bool:
        return bool(self._write(self._kv.put, self.failover_path, value, if_version=version))

    def set_history_value(self, value: str) -> bool:
        return bool(self._write(self._kv.put, self.history_path, value))

    def _write_status(self, value: str) -> bool:
        return bool(self._write(self._kv.put, self.status_path, value))

    def _write_failsafe(self, value: str) -> bool:
        return bool(self._write(self._kv.put, self.failsafe_path, value))

    def _write_leader_optime(self, last_lsn: str) -> bool:
        return True  # Only members older than Patroni 2.1 read this key.

    def delete_cluster(self) -> bool:
        return bool(self._write(self._kv.delete_prefix, self.client_path("")))

    def watch(self, leader_version: int | None, timeout: float) -> bool:
        """Sleep until the next cycle, or until Patroni wakes itself."""
        was_woken: bool = self.event.wait(timeout)
        self.event.clear()
        return was_woken
