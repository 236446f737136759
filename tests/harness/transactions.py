"""Transaction layers over abstract registers, in virtual time.

The registers replace both engines. They apply `core.guard`, result tables and expiry, and keep the order of one node's
writes on a key. An operation takes effect half a round trip after it was submitted, and is answered after the other
half. A test can `intercept` it instead, and then decides when it executes and whether its result arrives.
"""

from collections import defaultdict, deque
from dataclasses import dataclass, field, replace
from itertools import count
from math import inf
from random import Random

from paxoskv.core import errors, features, guard, guard_operations, receipts, transaction
from paxoskv.core.limits import Capacity
from paxoskv.core.operations import APPEND, ERROR_STATUS_MIN, GET, GUARD, INCR, LOCKED, OK, PUT, TRANSACTION, Operation
from paxoskv.core.result_table import ResultTable
from paxoskv.core.results import Result
from paxoskv.core.retry import WriteIds
from paxoskv.core.scan import Item, ScanOperation
from paxoskv.core.stamps import Stamp, StampedGet
from paxoskv.core.transaction import CHECK, Action, Request
from paxoskv.transactions import program
from paxoskv.transactions.layer import TransactionLayer

ROUND_TRIP_S = 0.001
TIMEOUT_S = 3.0
VALUE_BYTES_MAX = 1024 * 1024
START_MS = 1_800_000_000_000
UNKNOWN = Result(errors.OutcomeUnknown.status, b"the result was lost", 0)
UNAVAILABLE = Result(errors.Unavailable.status, b"no quorum", 0)


def get(key):
    return Action(GET, key)


def put(key, value):
    return Action(PUT, key, value)


def incr(key, amount=1):
    return Action(INCR, key, amount)


def append(key, suffix):
    return Action(APPEND, key, suffix)


def check(key, condition):
    return Action(CHECK, key, condition=condition)


@dataclass(eq=False)
class Call:
    """A client's request. It is the `reply` of its operation."""

    began: float
    stream: object = None
    """Writes of one stream must keep their order."""
    result: Result | None = None
    seconds: float = inf

    @property
    def is_done(self):
        return self.result is not None

    @property
    def status(self):
        return None if self.result is None else self.result.status

    @property
    def results(self):
        """The results of a successful transaction's actions."""
        assert self.status == OK, self.result
        return transaction.decode_answer(self.result.value).results

    @property
    def values(self):
        return [result.value for result in self.results]


@dataclass(eq=False)
class Step:
    """An operation that a node has submitted to its engine."""

    node: int
    operation: Operation
    kind: object
    """The class of a guard operation, or the kind of any other."""
    due: float
    result: Result | None = None
    is_intercepted: bool = False


@dataclass
class Register:
    cell: guard.Cell = field(default_factory=lambda: guard.Cell(None, 0, 0, b""))
    table: ResultTable = field(default_factory=ResultTable)
    changed_at: int = 0
    """The step that has last changed the value. It is the past of a stamp, as in Raft mode."""


@dataclass
class Node:
    layer: TransactionLayer
    is_running: bool = True
    clock_offset_ms: int = 0
    answers: list = field(default_factory=list)
    guarded: list = field(default_factory=list)


class World:
    """Nodes 1 to 3. Keyword arguments are the initial keys and values."""

    def __init__(self, **values):
        self.now = 0.0
        self.registers = defaultdict(Register)
        self.steps = []
        """Operations that have not been answered, in order of submission."""
        self.unreachable = set()
        """(node, key) pairs whose operations fail without effect. A write's error does not say so."""
        self.note_delay_s = ROUND_TRIP_S / 2
        """With infinity, notes are dropped."""
        self.ids = WriteIds(1)
        self._notes = []
        self._timers = []
        self._versions = count(1)
        self._seeds = count()
        self.nodes = {}
        for number in (1, 2, 3):
            self.restart(number)
        for key, value in values.items():
            self.registers[key.encode()].cell = guard.Cell(value, next(self._versions), 0, b"")

    @property
    def wall_ms(self):
        return START_MS + int(self.now * 1000)

    # Clients.

    def new_id(self):
        """Return the operation id for the first copy of a request."""
        return self.ids.issue(self.wall_ms)

    def begin(self, node, *actions, retry=b"", evaluation_s=0.0, timeout_s=TIMEOUT_S, **options):
        """Start a transaction. `options` are fields of `Request`."""
        request, call = Request(list(actions), **options), Call(self.now)
        argument = transaction.encode(request)
        operation = Operation(TRANSACTION, request.keys()[0], argument, None, self.now + timeout_s, call, retry=retry)
        built = program.build(operation, request, self.wall_ms, VALUE_BYTES_MAX)
        if evaluation_s:
            evaluate = built.evaluate
            built = replace(built, evaluate=lambda *given: self.after(evaluation_s, lambda: evaluate(*given)))
        self.nodes[node].layer.begin(built)
        return call

    def submit(self, node, action, retry=b"", stream=None):
        """Start a single-key operation."""
        call = Call(self.now, stream)
        operation = Operation(
            action.kind, action.key, action.argument, action.condition, self.now + TIMEOUT_S, call, action.expiry, retry
        )
        self.enqueue(node, self.nodes[node].layer.admit([operation]))
        return call

    def scan(self, node):
        """Return all keys and values, as one page of a scan gives them."""
        page = self.begin_scan(node)
        assert self.wait(page.reply).status == OK
        return {item.key: item.value for item in page.items}

    def begin_scan(self, node):
        """Start to read all keys, and return the page."""
        page = ScanOperation(b"", None, deadline=self.now + TIMEOUT_S, reply=Call(self.now))
        for key, register in sorted(self.registers.items()):
            if register.cell.guard:
                page.guarded.append(key)
            elif register.cell.value is not None:
                page.items.append(Item(key, register.cell.value, register.cell.version, register.cell.expires_at))
        page.done = True
        self.nodes[node].answers.append((page, Result(LOCKED if page.guarded else OK, None, 0)))
        return page

    def wait(self, *calls):
        """Run until the calls are answered, and return the last."""
        self.run_until(lambda: all([call.is_done for call in calls]))
        return calls[-1]

    def transact(self, node, *actions, **options):
        """Run a transaction that must succeed, and return its actions' values."""
        return self.wait(self.begin(node, *actions, **options)).values

    def call(self, node, action):
        """Run a single-key operation that must succeed, and return its result."""
        call = self.wait(self.submit(node, action))
        assert call.status == OK, call.result
        return call.result

    def repeat(self, start, until):
        """Run a client that calls `start` again after each answer, until that time. Returns the list of its calls."""
        calls = [start()]

        def poll():
            if self.now < until:
                if calls[-1].is_done:
                    calls.append(start())
                self.after(ROUND_TRIP_S, poll)

        poll()
        return calls

    # Faults.

    def pause(self, node):
        """Stop a node. Operations that it has submitted may still take effect."""
        self.nodes[node].is_running = False

    def resume(self, node):
        self.nodes[node].is_running = True

    def crash(self, node):
        """Stop a node for good. Its operations take effect only if a test executes them."""
        self.restart(node)
        self.pause(node)

    def restart(self, node):
        """Replace a node with one that remembers nothing."""
        self.steps = [step for step in self.steps if step.node != node]
        rng = Random(next(self._seeds))
        self.nodes[node] = Node(TransactionLayer(node, rng, Capacity(), VALUE_BYTES_MAX, lambda: None, _is_same_stream))
        self.nodes[node].layer.use_features(features.ALL)

    def evict_results(self, key):
        table = self.registers[key].table
        table.evict_earliest(len(table.results))

    # Single operations.

    def pending(self, node, kind, key=None):
        """Return a node's operations of this kind that have neither executed nor been intercepted."""
        return [
            step
            for step in self.steps
            if (step.node, step.kind) == (node, kind)
            and key in (None, step.operation.key)
            and step.result is None
            and not step.is_intercepted
        ]

    def intercept(self, node, kind, key=None, unless=None):
        """Run until a node submits such an operation, and keep it from executing.

        Returns None if the call `unless` is answered first.
        """
        self.run_until(lambda: self.pending(node, kind, key) or (unless and unless.is_done))
        if unless and unless.is_done:
            return None
        step = self.pending(node, kind, key)[0]
        step.is_intercepted = True
        return step

    def execute(self, step):
        """Let an operation take effect, and return its result without delivering it."""
        assert step.result is None
        operation = step.operation
        if (step.node, operation.key) in self.unreachable:
            step.result = UNAVAILABLE if operation.kind == GET else UNKNOWN
            return step.result
        register, version = self.registers[operation.key], next(self._versions)
        before = register.cell.value, register.cell.modified
        self._expire(register.cell)
        result = register.table.check(operation.retry, self.wall_ms) if operation.retry else None
        if result is None:
            result = guard.apply(register.cell, operation, step.node, version, VALUE_BYTES_MAX)
            if operation.kind == GUARD:
                request = guard_operations.decode(operation.argument)
                receipts.store(register.table, request)
                result = receipts.check_ids(register.table, request, result)
            if operation.retry:
                register.table.record(operation.retry, result)
        self._expire(register.cell)
        if (register.cell.value, register.cell.modified) != before:
            register.changed_at = version
        if isinstance(operation, StampedGet) and (register.cell.value is None or register.cell.guard):
            operation.stamp = Stamp(0, register.changed_at, version)
        step.result = result
        return result

    def _expire(self, cell):
        if 0 != cell.expires_at <= self.wall_ms and not guard.is_locked(cell.guard):
            cell.value, cell.expires_at = None, 0

    def complete(self, step):
        """Execute an operation unless it has executed, and deliver its result."""
        self._answer(step, step.result or self.execute(step))

    def lose(self, step):
        """Answer a write with OutcomeUnknown. If it has not executed, a test may still `execute` it at any time."""
        self._answer(step, UNKNOWN)

    def _answer(self, step, result):
        self.steps.remove(step)
        step.operation.done = True
        self.nodes[step.node].answers.append((step.operation, result))

    def enqueue(self, node, operations):
        for each in operations:
            kind = type(guard_operations.decode(each.argument)) if each.kind == GUARD else each.kind
            self.steps.append(Step(node, each, kind, self.now + ROUND_TRIP_S / 2))

    # Time.

    def after(self, seconds, action):
        self._timers.append((self.now + seconds, action))

    def run(self, seconds):
        self._run(lambda: False, self.now + seconds)

    def run_until(self, condition):
        assert self._run(condition, self.now + 2 * TIMEOUT_S), "the condition never became true"

    def _run(self, condition, end):
        while True:
            self._iterate_nodes()
            if condition():
                return True
            due = self._next_event()
            if due > end:
                self.now = end
                return False
            self.now = max(self.now, due)
            self._fire_events()

    def _movable_steps(self):
        """Return the steps that are not held up by the test, or by an earlier write of their node on their key."""
        movable, blocked = [], set()
        for step in self.steps:
            lane = None if step.kind == GET else (step.node, step.operation.key)
            if not step.is_intercepted and lane not in blocked:
                movable.append(step)
            elif lane is not None:
                blocked.add(lane)
        return movable

    def _next_event(self):
        deadlines = [node.layer.deadline() for node in self.nodes.values() if node.is_running]
        events = [event[0] for event in self._notes + self._timers]
        return min([inf, *deadlines, *events, *[step.due for step in self._movable_steps()]])

    def _fire_events(self):
        now, late = self.now, set()
        for step in self._movable_steps():
            lane = (step.node, step.operation.key, step.kind == GET)
            if step.due <= now and step.result is None:
                self.execute(step)
                step.due = now + ROUND_TRIP_S / 2
            if step.due <= now and lane not in late:
                self.complete(step)
            else:
                late.add(lane)
        notes, self._notes = self._notes, [each for each in self._notes if each[0] > now]
        for due, source, target, message in notes:
            if due <= now:
                self.nodes[target].layer.receive(source, message)
        timers, self._timers = self._timers, [each for each in self._timers if each[0] > now]
        for due, action in timers:
            if due <= now:
                action()

    def _iterate_nodes(self):
        for number, node in self.nodes.items():
            layer = node.layer
            if node.is_running and (node.answers or node.guarded or layer.has_work or layer.deadline() <= self.now):
                output = layer.take_output(self.now, self.wall_ms + node.clock_offset_ms, node.answers, node.guarded)
                node.answers, node.guarded = [], []
                self.enqueue(number, output.operations)
                if self.note_delay_s < inf:
                    self._notes += [(self.now + self.note_delay_s, number, *each) for each in output.notes]
                for operation, result in output.answers:
                    call = operation.reply
                    assert not call.is_done, f"{operation} was answered twice"
                    assert not LOCKED <= result.status < ERROR_STATUS_MIN, (
                        f"a client got the internal status {result.status}"
                    )
                    call.result, call.seconds = result, self.now - call.began

    # State.

    def guard(self, key):
        return guard.decode(self.registers[key].cell.guard)

    def guarded_keys(self):
        return [key for key, register in self.registers.items() if register.cell.guard]

    def count(self, counter):
        """Return the sum of a counter over all nodes."""
        return sum([node.layer.status()[counter] for node in self.nodes.values()])

    def sweep(self):
        """Report all guarded keys to a running node, as an engine's sweep does."""
        next(node for node in self.nodes.values() if node.is_running).guarded += self.guarded_keys()

    def settle(self):
        """Run until nothing more happens, and return the stored values. No guard and no state may be left."""
        self.run_until(lambda: self._next_event() == inf)
        assert not self.guarded_keys()
        for node in self.nodes.values():
            if node.is_running:
                assert node.layer.is_bypassed([])
                assert node.layer.in_flight == 0
                assert not list(_leftovers(node.layer, "layer", set()))
        cells = {key.decode(): register.cell for key, register in self.registers.items()}
        return {key: cell.value for key, cell in cells.items() if cell.value is not None}


def _is_same_stream(earlier, later):
    return earlier.reply.stream is not None and earlier.reply.stream == later.reply.stream


def _leftovers(part, path, seen):
    """Yield the paths of a layer's collections that are not empty, except for its statistics."""
    if isinstance(part, dict | list | set | deque):
        if part and not path.endswith(("counters", "_peers")):
            yield path
    elif type(part).__module__.startswith("paxoskv.transactions") and id(part) not in seen:
        seen.add(id(part))
        for name in getattr(part, "__slots__", None) or vars(part):
            yield from _leftovers(getattr(part, name), f"{path}.{name}", seen)
