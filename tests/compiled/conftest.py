"""Tests of the compiled build. `make test-compiled` builds it and sets PAXOSKV_COMPILED to its Python."""

import os

collect_ignore_glob = [] if "PAXOSKV_COMPILED" in os.environ else ["test_*.py"]
