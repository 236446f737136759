"""The example in docs/examples/orders passes its own tests, as a user would run them."""

import subprocess
import sys

from harness.manual import REPOSITORY


def test_the_examples_tests_pass(tmp_path):
    command = [sys.executable, "-m", "pytest", "-c", "/dev/null", "--rootdir", tmp_path, "-p", "no:cacheprovider", "."]
    done = subprocess.run(command, cwd=REPOSITORY / "docs/examples/orders", capture_output=True, text=True)
    assert (done.returncode, "3 passed" in done.stdout) == (0, True), done.stdout + done.stderr
