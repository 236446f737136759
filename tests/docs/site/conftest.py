"""Tests of the manual's site. `make test-docs` installs Sphinx, builds the site and sets PAXOSKV_SITE to its path."""

import os

collect_ignore_glob = [] if "PAXOSKV_SITE" in os.environ else ["test_*.py"]
