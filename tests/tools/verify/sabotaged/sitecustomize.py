"""When on a node's PYTHONPATH, this applies the mutant that PAXOSKV_TEST_MUTANT names to its engine."""

import os
import sys
from pathlib import Path

if (name := os.environ.get("PAXOSKV_TEST_MUTANT")) and "serve" in sys.argv:
    sys.path.append(str(Path(__file__).parents[3]))
    from harness.mutants import PAXOS, Mutant, planted

    LOCAL_READ = Mutant(
        "read answered from the local copy",
        "section 4",
        "paxoskv.paxos.read.reader:Reader._answered",
        "not is_quorum(batch.group, answers)",
        "False",
    )
    # Keep a reference: if the context manager were garbage collected, its generator would close and undo the mutation.
    BROKEN = planted(next(mutant for mutant in (*PAXOS, LOCAL_READ) if mutant.name == name))
    BROKEN.__enter__()
