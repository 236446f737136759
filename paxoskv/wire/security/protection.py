"""Whether a node may be open to the network. Its data directory records this, and its heartbeats report it."""

from typing import Final

REQUIRED: Final = "required"
"""Beyond loopback the node needs TLS, and until the first user exists it serves only the cluster's own machines."""
WAIVED: Final = "waived"
"""The operator has given `--insecure`."""
UNSTATED: Final = ""
"""The node may be open because its directory or its cluster already was, as were all up to release 0.6.0."""
