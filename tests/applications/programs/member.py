"""Patroni, with a main loop that hangs after SIGUSR1. Its other threads run on."""

import signal
import time

from patroni.__main__ import main

if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, lambda *_: time.sleep(3600))
    main()
