"""Stands in for `python` in `python -m paxoskv serve`, and runs a node that never turns transactions on."""

import runpy
import sys

from paxoskv.core import features
from paxoskv.wire import peer

peer.CAPABILITIES = features.BASELINE
del sys.argv[1:3]
runpy.run_module("paxoskv", run_name="__main__")
