"""A member that has lost every race in a running cluster. None of its writes may take effect."""

from patroni.dcs import get_dcs

store = get_dcs({"paxoskv": {}, "scope": "shop", "name": "rival"})
before = store.get_cluster()
assert not store.attempt_to_acquire_leader()
assert not store.update_leader(before, None)
assert not store.delete_leader(before.leader)
assert not store.initialize(create_new=True, sysid="1")
assert not store.write_sync_state("rival", None, 0, version=before.sync.version - 1)
assert not store.delete_sync_state(version=before.sync.version - 1)
assert not store.set_config_value("{}", version=before.config.version - 1)
assert not store.set_failover_value("{}", version=1)
after = store.get_cluster()
for name in ("leader_name", "initialize", "sync", "config", "failover"):
    assert getattr(after, name) == getattr(before, name), name
