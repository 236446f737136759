"""Executes the actions of an Ivy model on concrete values.

If a rule is removed, `ivy_check` only says that the proof no longer works. That may be the proof's fault, and the state
that it shows may be unreachable. An execution from the initial state that violates a property settles the question.

Ivy itself parses and type-checks the model. This module walks the resulting syntax tree, with each type limited to a
few values. It knows only the constructs that the models use, and raises TypeError for any other.
"""

import contextlib
import io
import itertools
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from ivy import ivy_actions, ivy_ast, ivy_init, ivy_logic, ivy_logic_utils, ivy_module, logic

from tools.labels import SPEC

Scope = Mapping[str, Any]
"""The values of the arguments, local variables and quantified variables."""
_OPERATORS: Final[Mapping[str, Callable[[int, int], int]]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
    "+": operator.add,
    "-": lambda left, right: max(left - right, 0),
}


class Model:
    """A parsed model."""

    def __init__(self, name: str) -> None:
        self.name = name
        with ivy_module.Module() as module, contextlib.redirect_stdout(io.StringIO()), (SPEC / name).open() as source:
            ivy_init.source_file(name, source, create_isolate=False)
        self.actions: dict[str, Any] = module.actions
        self.exported: list[str] = [each.exported() for each in module.exports]
        [self.initializer] = [each.mixer() for each in module.mixins["init"]]
        self.axioms = [each.formula for each in module.labeled_axioms]
        self.invariants = {str(each.label): each.formula for each in module.labeled_conjs}
        self.definitions = {each.formula.defines().name: each.formula for each in module.definitions}

    def statement_lines(self) -> set[int]:
        """Return the lines that have an assignment, an assumption or an assertion."""
        kinds = (ivy_actions.AssignAction, ivy_actions.AssumeAction, ivy_actions.AssertAction)
        statements = [each for action in self.actions.values() for each in action.iter_subactions()]
        return {each.lineno.line for each in statements if isinstance(each, kinds)}


@dataclass(frozen=True)
class State:
    """A point in an execution."""

    tables: Mapping[str, Mapping[tuple[Any, ...], Any]] = field(default_factory=dict)
    """By symbol and arguments. What has never been assigned has the first value of its type."""
    violated: frozenset[str] = frozenset()
    """The assertions that have failed so far."""
    lines: frozenset[int] = frozenset()
    """The lines that have been executed so far."""


class Interpreter:
    """Executes one model with given values for its types and constants."""

    def __init__(
        self, model: Model, types: Mapping[str, Sequence[Any]], constants: Mapping[str, Any], skipped_line: int = 0
    ) -> None:
        """A constant that takes arguments is a Python function. `constants` also has initial values of variables."""
        self._model = model
        self._types = types
        self._constants = constants
        self._skipped_line = skipped_line
        self.blocked_at = 0
        """The line of the last assumption that was false."""

    def holds(self, formula: Any, state: State, scope: Scope | None = None) -> bool:
        """Whether the formula is true for all values of its free variables."""
        variables = list(ivy_logic_utils.used_variables_ast(formula))
        return all(self._value(formula, state, each) for each in self._bind(variables, scope or {}))

    def call(self, action: str, arguments: Sequence[Any], state: State) -> Iterator[State]:
        """Yield each state in which the action can end."""
        body = self._model.actions[action]
        scope = {formal.name: value for formal, value in zip(body.formal_params, arguments, strict=True)}
        return (after for after, _ in self._execute(body, state, scope))

    def _values_of(self, sort: Any) -> Sequence[Any]:
        if isinstance(sort, logic.BooleanSort):
            return (False, True)
        values: Sequence[Any] = sort.extension if isinstance(sort, logic.EnumeratedSort) else self._types[sort.name]
        return values

    def _bind(self, variables: Sequence[Any], scope: Scope) -> Iterator[Scope]:
        """Yield the scope with each combination of values for the variables, beginning with the lowest."""
        names = [each.name for each in variables]
        for values in itertools.product(*[self._values_of(each.sort) for each in variables]):
            yield {**scope, **dict(zip(names, values, strict=True))}

    def _value(self, term: Any, state: State, scope: Scope) -> Any:
        def value(each: Any) -> Any:
            return self._value(each, state, scope)

        match term:
            case logic.Var() | logic.Const() if term.name in scope:
                return scope[term.name]
            case logic.Const():
                return self._look_up(term.name, term.sort, (), state)
            case logic.Apply():
                return self._look_up(term.func.name, term.sort, tuple(map(value, term.args)), state)
            case logic.And():
                return all(map(value, term.args))
            case logic.Or():
                return any(map(value, term.args))
            case logic.Not():
                return not value(term.args[0])
            case logic.Implies():
                return not value(term.args[0]) or value(term.args[1])
            case logic.Eq() | logic.Iff():
                return value(term.args[0]) == value(term.args[1])
            case logic.Ite():
                return value(term.args[1] if value(term.args[0]) else term.args[2])
            case logic.ForAll() | logic.Exists():
                quantifier: Callable[..., bool] = all if isinstance(term, logic.ForAll) else any
                return quantifier(self._value(term.body, state, each) for each in self._bind([*term.variables], scope))
        raise TypeError(f"cannot evaluate {term}")

    def _look_up(self, name: str, sort: Any, arguments: tuple[Any, ...], state: State) -> Any:
        if name in state.tables and arguments in state.tables[name]:
            return state.tables[name][arguments]
        if name in _OPERATORS:
            return _OPERATORS[name](*arguments)
        if name in self._constants:
            return self._constants[name](*arguments) if arguments else self._constants[name]
        if name in self._model.definitions:
            head, body = self._model.definitions[name].args
            return self._value(
                body, state, {each.name: value for each, value in zip(head.args, arguments, strict=True)}
            )
        if name.isdigit():
            return int(name)
        values = self._values_of(sort)
        return name if isinstance(sort, logic.EnumeratedSort) and name in values else values[0]

    def _execute(self, statement: Any, state: State, scope: Scope) -> Iterator[tuple[State, Scope]]:
        if isinstance(statement, ivy_actions.Sequence):
            yield from self._execute_all(statement.args, state, scope)
        elif isinstance(statement, ivy_actions.LocalAction):
            *variables, body = statement.args
            # `var x := e` is a declaration and an assignment, so its first value does not matter.
            first = body.args[0] if isinstance(body, ivy_actions.Sequence) else body
            is_assigned = isinstance(first, ivy_actions.AssignAction) and [first.args[0]] == variables
            for inner in itertools.islice(self._bind(variables, scope), 1 if is_assigned else None):
                yield from self._execute(body, state, inner)
        elif statement.lineno.line == self._skipped_line:
            yield state, scope
        elif isinstance(statement, ivy_actions.IfAction):
            yield from self._branch(statement, state, scope)
        elif isinstance(statement, ivy_actions.CallAction):
            [callee] = statement.args
            arguments = [self._value(each, state, scope) for each in callee.args]
            yield from ((after, scope) for after in self.call(callee.rep, arguments, state))
        else:
            yield from self._execute_simple(
                statement, replace(state, lines=state.lines | {statement.lineno.line}), scope
            )

    def _execute_all(self, statements: Sequence[Any], state: State, scope: Scope) -> Iterator[tuple[State, Scope]]:
        if not statements:
            yield state, scope
            return
        for after, later_scope in self._execute(statements[0], state, scope):
            yield from self._execute_all(statements[1:], after, later_scope)

    def _branch(self, statement: Any, state: State, scope: Scope) -> Iterator[tuple[State, Scope]]:
        """Execute an `if`. With `if some x. condition`, take the first value of x that meets the condition."""
        condition, then, *otherwise = statement.args
        variables = condition.params() if isinstance(condition, ivy_ast.Some) else []
        for inner in self._bind(variables, scope):
            if self._value(condition.fmla() if variables else condition, state, inner):
                return self._execute(then, state, inner)
        return self._execute_all(otherwise, state, scope)

    def _execute_simple(self, statement: Any, state: State, scope: Scope) -> Iterator[tuple[State, Scope]]:
        if isinstance(statement, ivy_actions.AssumeAction):
            if self.holds(statement.formula, state, scope):
                yield state, scope
            else:
                self.blocked_at = statement.lineno.line
        elif isinstance(statement, ivy_actions.AssertAction):
            is_true = self.holds(statement.formula, state, scope)
            yield state if is_true else replace(state, violated=state.violated | {str(statement.args[0].label)}), scope
        elif isinstance(statement, ivy_actions.AssignAction):
            target, source = statement.args
            name = target.rep.name
            if name in scope:
                yield state, {**scope, name: self._value(source, state, scope)}
                return
            table = dict(state.tables.get(name, {}))
            for inner in self._bind([each for each in target.args if ivy_logic.is_variable(each)], scope):
                table[tuple([self._value(each, state, inner) for each in target.args])] = self._value(
                    source, state, inner
                )
            yield replace(state, tables={**state.tables, name: table}), scope
        else:
            raise TypeError(f"cannot execute {statement}")
