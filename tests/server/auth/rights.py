"""Users with different rights, and valid arguments for each kind of operation."""

from paxoskv.core import errors
from paxoskv.core import operations as op
from paxoskv.wire.security.users import Rights

NO_LOGIN, DENIED = errors.AuthenticationFailed.status, errors.PermissionDenied.status

USERS = {
    "root": Rights(admin=True),
    "reader": Rights(read=(b"a/", b"scan/b", b"scan/d")),
    "writer": Rights(write=(b"a/",)),
    "both": Rights(read=(b"a/",), write=(b"a/",)),
}

ARGUMENTS = {
    **dict.fromkeys((op.GET, op.DELETE, op.TAKE), ()),
    **dict.fromkeys((op.PUT, op.CAS, op.APPEND, op.SWAP, op.INCRFLOAT), (b"1",)),
    **dict.fromkeys((op.EXPIRE, op.RENEW), (None, None, op.NEVER)),
    op.INCR: (1,),
    op.SETRANGE: (op.range_argument(0, b"1"),),
}
