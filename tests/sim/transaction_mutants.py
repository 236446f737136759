"""Mutants of the transaction rules, each with the mode in which random seeds must catch it."""

from harness.mutants import Mutant

_GUARD = "paxoskv.core.guard:"
_ATTEMPT = "paxoskv.transactions.attempt:TransactionAttempt."
_COMMITTER = "paxoskv.transactions.committer:Committer."
_COORDINATOR = "paxoskv.transactions.coordinator:Coordinator."
_GROUP = "paxoskv.transactions.group:GroupCommit."
_READS = "paxoskv.transactions.reads:Reads."
_RECOVERY = "paxoskv.transactions.recovery:Recovery."
_WRITES = "paxoskv.transactions.writes:Writes."
_EVALUATE = "paxoskv.paxos.propose.evaluate:"

_SWEEP_NEEDS_CHECKPOINT = Mutant(
    "sweep sees only checkpointed guards", "X16", "paxoskv.core.records.sweep:Sweep.tick", " or self._is_idle:", ":"
)

PAXOS = (
    _SWEEP_NEEDS_CHECKPOINT,
    Mutant(
        "read does not repeat",
        "X8",
        _READS + "_read_through",
        "self._split(key, (yield from self._get(get)))[1]",
        "stored",
    ),
    Mutant("locked value expires", "X1", _EVALUATE + "Draft.expire", " and not guard.is_locked(tail.guard)", ""),
    Mutant(
        "locked key is collected",
        "X1",
        "paxoskv.paxos.register:is_tombstone",
        "(KIND_MASK | HAS_GUARD)",
        "KIND_MASK",
        ("paxoskv.paxos.acceptor", "paxoskv.paxos.maintain.gc_scheduler", "paxoskv.paxos.vote_store"),
    ),
    Mutant(
        "result inferred despite a guard", "X21", _EVALUATE + "_duplicate_result", "if tail.had_guard:", "if False:"
    ),
    Mutant("engine drops receipts", "X25", _EVALUATE + "_use_table", "receipts.store(table, request)", "pass"),
    Mutant(
        "scan ignores guards",
        "X8",
        "paxoskv.paxos.register:has_guard",
        "bool(encoded) and bool(encoded[0] & HAS_GUARD)",
        "False",
    ),
)

# The layer is the same in both modes, and Raft runs are shorter.
RAFT = (
    _SWEEP_NEEDS_CHECKPOINT,
    Mutant(
        "write passes a lock", "X1", _GUARD + "apply", "guard.lock is not None or guard.ticket_of", "guard.ticket_of"
    ),
    Mutant("lock replaces a lock", "X1", _GUARD + "_acquire", "guard.lock is not None or ", ""),
    Mutant(
        "lock is named after the value",
        "X2",
        _GUARD + "_acquire",
        "cell.guard = encode(",
        "version = cell.modified + 1\n    cell.guard = encode(",
    ),
    Mutant("new value keeps the old version", "X2", _GUARD + "_install", "lock.name", "cell.modified or lock.name"),
    Mutant(
        "keys that are only read are not held",
        "X3",
        _ATTEMPT + "_acquire",
        "self._record_lock(key, result)",
        "self._record_lock(key, result)\n"
        "            from paxoskv.core.transaction import decode_request\n"
        "            argument = self._transaction.operation.argument\n"
        "            actions = decode_request(argument).actions if argument else ()\n"
        "            if actions and anchor and not any(each.writes and each.key == key for each in actions):\n"
        "                yield from services.recovery.submit_all({key: Release(self.states[key].next_version)})",
    ),
    Mutant(
        "commit needs no lock",
        "X4",
        _GUARD + "_commit",
        "lock = guard.lock",
        "lock = guard.lock or Lock(request.name, 1, 0, b'', 0)",
    ),
    Mutant(
        "outcome without writes is not committed",
        "X4",
        _COMMITTER + "commit",
        "resends = 0\n",
        "resends = 0\n    if not outcome.writes and not self._is_clients: return Verdict(own.result)\n",
    ),
    Mutant(
        "recovery skips the anchor",
        "X5",
        _RECOVERY + "remove_lock",
        "(yield from self._await",
        "None if lock.anchor else (yield from self._await",
    ),
    Mutant(
        "recovery aborts a decided lock",
        "X5",
        _GUARD + "_release",
        "lock.decision and not request.is_finished",
        "False",
    ),
    Mutant("abort does not start at the anchor", "X5", _ATTEMPT + "abort", "self.has_sent_commit and", "False and"),
    Mutant("release removes any lock", "X6", _GUARD + "_release", " or lock.name != request.name", ""),
    Mutant(
        "anchor is released first",
        "X7",
        _ATTEMPT + "finish",
        "    if not decision:",
        "    yield from self._services.recovery.submit_all({self._anchor: Release(self.name, is_finished=True)})\n"
        "    if not decision:",
    ),
    Mutant("read ignores the decision", "X8", _READS + "_read_through", "write is None or name != lock.name", "True"),
    Mutant(
        "snapshot accepts a locked key",
        "X9",
        "paxoskv.transactions.snapshots:_read_quiet",
        "guarded.lock is not None",
        "False",
    ),
    Mutant("commit has no client id", "X10", _COMMITTER + "__init__", "bool(transaction.operation.retry)", "False"),
    Mutant(
        "another copy's commit counts as own", "X10", _COMMITTER + "commit", "result.version != request.name", "False"
    ),
    Mutant("refused write drops its id", "X11", _WRITES + "on_refused", "next_id(operation.retry)", "b''"),
    Mutant(
        "aborted commit takes a private id",
        "X11",
        _COMMITTER + "commit",
        "next_id(self._retry), 0",
        "self._retry and services.ids.issue(services.scheduler.wall_ms), 0",
    ),
    Mutant(
        "commit in doubt fails definitely",
        "X12",
        _COMMITTER + "commit",
        "COMMIT_UNKNOWN",
        "Result(18, b'', 0)",
    ),
    Mutant(
        "sweep ignores guards",
        "X16",
        "paxoskv.raft.cleanup:Cleanup._check_page",
        "self._context.guarded.append(key)",
        "pass",
    ),
    Mutant(
        "waiting writes are reversed",
        "X20",
        _WRITES + "_send",
        "waiting.refused + waiting.held\n",
        "(waiting.refused + waiting.held)[::-1]\n",
    ),
    Mutant("group ignores a used id", "X24", _GROUP + "_remove_duplicates", "attempt.used_ids.get(anchor, {})", "{}"),
    Mutant("release has no receipts", "X25", "paxoskv.core.receipts:store", "in request.receipts:", "in ():"),
    Mutant("last writer gets the lock's name", "X26", _GUARD + "_install", "write.version or ", ""),
    Mutant("aborted group answers", "X27", _GROUP + "_conclude", "if verdict.decision is not None:", "if True:"),
    Mutant(
        "checks precede the locks",
        "X28",
        _COORDINATOR + "_run_alone",
        "        attempt = TransactionAttempt(",
        "        if transaction.has_unlocked_checks and not transaction.hold:\n"
        "            deadline = transaction.operation.deadline\n"
        "            found = yield from checks.read_checked(services, [transaction], {}, deadline)\n"
        "            if checks.find_failure(transaction, found, {}) is None:\n"
        "                transaction = replace(transaction, checks={}, expects_checks=True)\n"
        "        attempt = TransactionAttempt(",
    ),
    Mutant("read ignores a marked lock", "X29", _READS + "read", " or lock.is_marked", ""),
    Mutant("check ignores a marked lock", "X30", _READS + "read_for_checks", "if lock.is_marked", "if False"),
    Mutant(
        "member's check misses an earlier member's write",
        "X31",
        "paxoskv.transactions.group:_Draft.has_written_any",
        "bool(keys)",
        "False",
    ),
    Mutant(
        "guard change keeps the record's version",
        "X22",
        "paxoskv.raft.machine:StateMachine._apply_guarded",
        "cell.value, version, cell.expires_at",
        "cell.value, version if cell.modified != modified else record.version or version, cell.expires_at",
    ),
    Mutant(
        "guard change raises the user's version",
        "X22",
        "paxoskv.raft.machine:StateMachine._apply_guarded",
        "not cell.guard and cell.version in (0, version)",
        "not cell.guard",
    ),
)

_CHECKS = (
    *("operations=120", "clients=6", "keys=2", "workload=append", "expiring=0", "checks=1", "pipelines=0", "faults="),
    *(
        "loss=0",
        "in_flight=65536",
        "answer_bytes=268435456",
        "backlog_bytes=33554432",
        "timeout_s_min=1",
        "timeout_s_max=1",
    ),
)
_STRAGGLERS = ("straggle=0.1", "in_order=false", "crowding=0")
# Other calls must fit between a check and its Commit, which must not be so late that it is aborted.
_LATE_COMMITS = (
    *(*_CHECKS, *_STRAGGLERS, "straggle_times=40", "operations=200", "think_s=0", "election_s=1"),
    *("delay_s_min=0.0001", "delay_s_max=0.0003", "commit_s_min=0.0001", "commit_s_max=0.0002"),
    *("scanners=0", "watchers=0", "log_bytes=33554432", "bursts=0", "hot=0", "retryable=0"),
)

# Overrides for mutants that default runs need many seeds for.
CHANGES = {
    "checks precede the locks": (*_CHECKS, *_STRAGGLERS, "transactions=0.5", "reads=0.6"),
    "read ignores a marked lock": (*_LATE_COMMITS, "transactions=0.3", "reads=0.6"),
    "check ignores a marked lock": (*_LATE_COMMITS, "transactions=1", "clients=3", "sticky=0"),
    "member's check misses an earlier member's write": (*_CHECKS, "transactions=1", "crowding=1", "bursts=1"),
    _SWEEP_NEEDS_CHECKPOINT.name: ("sweeps=true", "expiring=0", "journal_bytes=16777216", "cache_bytes=16777216"),
    "recovery skips the anchor": (
        "workload=append",
        "expiring=0",
        "clients=6",
        "keys=4",
        "transactions=0.5",
        "reads=0.1",
        "hot=0",
    ),
    # A read must lose its first lock before it gets the second, and a write of both keys must fit in between. So most
    # messages are fast, and a few outlast a probe's timeout, but not the election timeout.
    "outcome without writes is not committed": (
        *("operations=120", "clients=6", "keys=2", "workload=append", "expiring=0", "transactions=1", "think_s=0"),
        *("pipelines=0", "crowding=0", "in_flight=65536", "backlog_bytes=33554432"),
        *("delay_s_min=0.0001", "delay_s_max=0.0003", "commit_s_min=0.0001", "commit_s_max=0.0002"),
        *("faults=", "loss=0", "straggle=0.1", "straggle_times=400", "in_order=false"),
        *("election_s=1", "timeout_s_min=2", "timeout_s_max=2"),
    ),
    "read does not repeat": (
        *("operations=120", "clients=6", "keys=3", "workload=append", "expiring=0", "transactions=0.5", "reads=0.7"),
        *("faults=", "straggle=0.1", "in_order=false"),
        *("in_flight=65536", "answer_bytes=268435456", "backlog_bytes=33554432"),
    ),
}
