"""The rules of the user table and the scan filter."""

import itertools
import random

import pytest

from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.errors import BadRequest
from paxoskv.core.scan import Item, ScanOperation
from paxoskv.core.slots import key_slot
from paxoskv.core.system_keys import USERS_KEY
from paxoskv.frontends.access import AccessControl
from paxoskv.server.auth.scan_filter import ScanFilter
from paxoskv.server.auth.user_store import may_serve_unconfirmed
from paxoskv.wire.security.passwords import NO_PASSWORD
from paxoskv.wire.security.users import Rights, UserTable

ADMIN = Rights(admin=True)
TABLE = UserTable().add("root", NO_PASSWORD, ADMIN).add("app", NO_PASSWORD, Rights(read=(b"a/",)))
INVALID_CHANGES = [
    ("must be an admin", lambda: UserTable().add("app", NO_PASSWORD, Rights())),
    ("last admin", lambda: TABLE.remove("root")),
    ("last admin", lambda: TABLE.revoke("root", ADMIN)),
    ("only to the first user", lambda: TABLE.add("new", NO_PASSWORD, ADMIN, allow_anonymous=True)),
    ("add an admin first", lambda: UserTable().require_login()),
    ("already exists", lambda: TABLE.add("app", NO_PASSWORD, ADMIN)),
    ("a user name has", lambda: TABLE.add("a\n", NO_PASSWORD, ADMIN)),
    ("no user 'x'", lambda: TABLE.grant("x", ADMIN)),
    ("exactly the prefix 'a/b'", lambda: TABLE.revoke("app", Rights(read=(b"a/b",)))),
    ("would exceed", lambda: TABLE.grant("app", Rights(read=tuple(b"%1000d" % n for n in range(300))))),
]


@pytest.mark.parametrize(("message", "change"), INVALID_CHANGES)
def test_invalid_changes_are_refused(message, change):
    with pytest.raises(BadRequest, match=message):
        change()


def test_an_admin_can_be_removed_once_there_is_another():
    assert list(UserTable.decode(TABLE.grant("app", ADMIN).remove("root").encode()).users) == ["app"]


def test_an_unconfirmed_table_serves_only_if_it_has_users_and_other_shards_have_a_quorum():
    nodes = {1, 2, 3, 4, 5, 6}
    sharded = ClusterMap.of(nodes, 3)
    survivors = nodes - set(sharded.range_of(key_slot(USERS_KEY)).new[:2])
    assert may_serve_unconfirmed(TABLE, sharded, survivors)
    for table, reachable in ((None, survivors), (UserTable(), survivors), (TABLE, nodes), (TABLE, {1})):
        assert not may_serve_unconfirmed(table, sharded, reachable)
    assert not may_serve_unconfirmed(TABLE, ClusterMap.of(nodes), {1, 2, 3})


def test_a_filtered_scan_returns_exactly_the_readable_keys():
    rng = random.Random(1)
    keys = sorted(bytes(key) for size in (1, 2, 3) for key in itertools.product(b"\0ab\xff", repeat=size))
    for _ in range(500):
        prefixes = tuple(key[: rng.randrange(4) or 1] for key in rng.sample([b"", *keys], rng.randrange(5)))
        control = AccessControl()
        control.install(TABLE.add("user", NO_PASSWORD, Rights(read=prefixes)))
        session = control.open_session("")
        session.log_in("user", NO_PASSWORD)
        start, end, limit = rng.choice(keys), rng.choice([None, rng.choice(keys)]), rng.randint(1, 9)
        expected = [key for key in keys if key.startswith(prefixes) and start <= key < (end or b"\xff" * 4)]
        found = []
        while start is not None and (scan_filter := ScanFilter(page := ScanOperation(start, end), session)).narrow():
            stored = [key for key in keys if page.key <= key < (page.end or b"\xff" * 4)]
            page.items = [Item(key, None, 1, 0) for key in stored[:limit]]
            page.following = stored[limit] if len(stored) > limit else None
            scan_filter.finish()
            found += [item.key for item in page.items]
            start = page.following
            assert start is None or start.startswith(prefixes)
        assert found == expected
