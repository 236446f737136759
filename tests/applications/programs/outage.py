"""A member without a quorum. Patroni's failsafe mode needs DCSError, because False would mean another leader."""

import contextlib

from patroni.dcs import get_dcs
from patroni.exceptions import DCSError

store = get_dcs({"paxoskv": {}, "scope": "shop", "name": "one", "retry_timeout": 3})
for call in (store.get_cluster, store.attempt_to_acquire_leader, lambda: store._update_leader(None)):
    with contextlib.suppress(DCSError):
        raise AssertionError(f"{call} returned {call()}")
assert not store.touch_member({})
assert not store.write_sync_state("one", None, 0)
