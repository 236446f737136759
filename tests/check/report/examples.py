"""Histories that the tests of reports render."""

from paxoskv.check import Operation

STALE = (
    Operation(1, 1, "put", b"cart", 0.1, 0.2, "ok", b"apple"),
    Operation(2, 2, "put", b"cart", 0.3, 0.4, "ok", b"pear"),
    Operation(3, "reader", "get", b"cart", 0.5, 0.6, "ok", None, None, b"apple"),
)

HOSTILE = (
    b"</script><script>alert(1)</script>",
    b"<!--<script>",
    b"]]>",
    b"\0\1\x7f",
    b"\xff\xfe",
    b"{{script}}{{data}}",
    "\u2028\u202e\ud7ff".encode(),
    b"\"&lt;'\\",
    b"",
)
