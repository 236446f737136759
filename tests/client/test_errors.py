"""Error classes, and what each says about whether the operation happened."""

import pickle

import pytest
from client.fake_node import FakeNode

import paxoskv
from paxoskv.core import errors

SENT = [cls for cls in errors.all_errors() if cls.status]


def test_only_unknown_outcomes_and_lost_locks_are_indefinite() -> None:
    for cls in errors.all_errors():
        assert cls.definite is not (issubclass(cls, paxoskv.OutcomeUnknown) or cls is paxoskv.LockLost)


def test_indefinite_errors_are_never_retryable() -> None:
    assert all(cls.definite for cls in errors.all_errors() if cls.retryable)


def test_codes_and_statuses_tell_errors_apart() -> None:
    found = errors.all_errors()
    assert len({cls.code for cls in found}) == len(found)
    assert len({cls.status for cls in SENT}) == len(SENT)


def test_users_can_import_every_error_from_the_package() -> None:
    for cls in errors.all_errors():
        assert getattr(paxoskv, cls.__name__) is cls


@pytest.mark.parametrize("cls", [cls for cls in SENT if cls is not paxoskv.ValueUnavailable])
async def test_each_wire_status_raises_its_error_class(node: FakeNode, cls: type[paxoskv.PaxosKVError]) -> None:
    node.refuse_with = cls.status
    async with paxoskv.connect(node.address) as kv:
        with pytest.raises(paxoskv.PaxosKVError) as failed:
            await kv.put("k", "v", timeout=1)  # Retryable errors take the whole timeout.
    assert type(failed.value) is cls
    assert node.store == {}


@pytest.mark.parametrize("cls", errors.all_errors())
def test_errors_can_be_pickled(cls: type[paxoskv.PaxosKVError]) -> None:
    """The load generator's workers and users' process pools send errors to their parent process."""
    error = cls("what, where, what to do")
    if isinstance(error, paxoskv.ConditionFailed):
        error = type(error)("what", b"value", 7)
    again = pickle.loads(pickle.dumps(error))
    assert type(again) is cls
    assert (str(again), vars(again)) == (str(error), vars(error))
