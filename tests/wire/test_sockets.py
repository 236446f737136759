"""TCP options take effect on real sockets."""

import socket
import sys
from types import SimpleNamespace

import pytest

from paxoskv.wire.net.sockets import limit_unsent

LINUX_TCP_NOTSENT_LOWAT = 25


@pytest.mark.skipif(sys.platform != "linux", reason="reads the option by Linux's number")
def test_unsent_data_is_limited_even_if_python_lacks_the_name_of_the_option():
    with socket.socket() as connection:
        limit_unsent(SimpleNamespace(get_extra_info=lambda name: connection))
        assert connection.getsockopt(socket.IPPROTO_TCP, LINUX_TCP_NOTSENT_LOWAT) == 128 * 1024
