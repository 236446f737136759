"""A drive with a volatile write cache, served to qemu over NBD on a Unix socket.

Killing qemu loses only the guest's memory, because whatever it has written stays in the host's page cache. This drive
logs each write and flush instead, so it can rebuild what a power cut at any point would have left.
"""

import contextlib
import socket
import struct
import threading
import time
from typing import NamedTuple

_READ, _WRITE, _FLUSH = 0, 1, 3
_OPTION_GO = 7
_REPLY_ACK, _REPLY_INFO, _REPLY_UNSUPPORTED = 1, 3, 2**31 + 1
_OPTION_REPLY_MAGIC, _REPLY_MAGIC = 0x3E889045565A9, 0x67446698
# Forced unit access is not offered, so qemu turns it into a flush.
_HAS_FLAGS, _SEND_FLUSH = 1, 4
# Long enough for the client to receive an acknowledgement that did not wait for its flush.
_FLUSH_S = 0.01


class Flush(NamedTuple):
    writes: list[tuple[int, bytes]]
    """The offset and data of each write since the previous flush."""
    acknowledged: int
    """The number of client writes that were acknowledged before this flush completed."""


class Drive:
    """Serves one boot of a machine. `flushes` ends with one that the power cut prevented."""

    def __init__(self, path, contents, count_acknowledged):
        self.path, self.flushes = path, []
        self._initial, self._current = bytes(contents), bytearray(contents)
        self._cached = []
        self._count_acknowledged = count_acknowledged

    def __enter__(self):
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(self.path))
        self._listener.listen()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *error):
        """The machine must be off."""
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()
        self.path.unlink()
        self._log_flush()

    def contents_after_cut(self, index, rng, *, ignore_flushes_from=None):
        """Return the contents after a cut just before `flushes[index]` completed.

        Of the writes in the cache, a random subset of sectors or pages survives, often none. A drive that has ignored
        flushes keeps none.
        """
        contents = bytearray(self._initial)
        for flush in self.flushes[:index][:ignore_flushes_from]:
            for offset, data in flush.writes:
                contents[offset : offset + len(data)] = data
        if ignore_flushes_from is None:
            unit, share = rng.choice([512, 4096]), rng.choice([0, 0, 0.5, 0.9])
            for offset, data in self.flushes[index].writes:
                for start in range(0, len(data), unit):
                    if rng.random() < share:
                        part = data[start : start + unit]
                        contents[offset + start : offset + start + len(part)] = part
        return contents

    def _log_flush(self):
        self.flushes.append(Flush(self._cached, self._count_acknowledged()))
        self._cached = []

    def _serve(self):
        with contextlib.suppress(OSError, EOFError), self._listener.accept()[0] as self._qemu:
            self._negotiate()
            while True:
                _, _, kind, handle, offset, size = struct.unpack(">IHHQQI", self._receive(28))
                body = b""
                if kind == _READ:
                    body = self._current[offset : offset + size]
                elif kind == _WRITE:
                    self._current[offset : offset + size] = data = self._receive(size)
                    self._cached.append((offset, data))
                elif kind == _FLUSH:
                    time.sleep(_FLUSH_S)
                    self._log_flush()
                else:
                    return
                self._qemu.sendall(struct.pack(">IIQ", _REPLY_MAGIC, 0, handle) + body)

    def _negotiate(self):
        def reply(kind, body=b""):
            self._qemu.sendall(struct.pack(">QIII", _OPTION_REPLY_MAGIC, option, kind, len(body)) + body)

        self._qemu.sendall(b"NBDMAGICIHAVEOPT\0\3")
        self._receive(4)
        while True:
            _, option, size = struct.unpack(">QII", self._receive(16))
            self._receive(size)
            if option == _OPTION_GO:
                break
            reply(_REPLY_UNSUPPORTED)
        reply(_REPLY_INFO, struct.pack(">HQH", 0, len(self._current), _HAS_FLAGS | _SEND_FLUSH))
        reply(_REPLY_ACK)

    def _receive(self, size):
        data = self._qemu.recv(size, socket.MSG_WAITALL) if size else b""
        if len(data) < size:
            raise EOFError
        return data
