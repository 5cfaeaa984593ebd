"""A key that signs for itself can call only an open command whose checks pass."""

import pytest

from bftkit import Caller, CommandFailed, ConfigurationError, Rejected, Replicated, block, caller, command, now, query
from bftkit.apps.replicated import ErrorCode, encode_call
from bftkit.apps.replicated.execution.context import executing
from bftkit.apps.replicated.model.machine import Interface, TypedMachine
from bftkit.apps.replicated.model.schema import differences
from bftkit.testing import Sandbox

ANN, EVE = Caller("a1" * 32), Caller("e1" * 32)


class Coins(Replicated):
    paid: int = 0

    @command(open_to_all=True)
    def pay(self, amount: int) -> int:
        self.paid += amount
        return self.paid

    @pay.check
    def known(self, amount: int) -> None:
        if caller() != ANN or now().year < 2030:
            raise Rejected("unknown key")
        if amount < 0:
            self.paid = amount

    @command
    def mint(self) -> None: ...

    @query
    def height(self) -> int:
        return block().height


class NewCoins(Coins, name="Coins", version=2, previous=Coins):
    @command(open_to_all=True)
    def mint(self) -> None: ...

    @mint.check
    def always(self) -> None: ...

    @command(open_to_all=True, retired=True)
    def pay(self, amount: int) -> int:
        return 0


def refusal(machine: TypedMachine, call: bytes) -> str:
    """Return the code with which `check_open` refuses a call, or an empty string."""
    try:
        with executing(EVE):
            machine.check_open(call)
    except Rejected as error:
        return error.code
    return ""


def test_only_the_open_commands_of_the_active_version_are_reachable():
    machine = TypedMachine(NewCoins())
    machine.begin(1)
    for call in (encode_call(Coins.mint), encode_call(Coins.height), b"?"):
        assert refusal(machine, call) == ErrorCode.NOT_OPEN
    machine.schema.upgrade(machine.interface.program, migrate=lambda: True)
    assert refusal(machine, encode_call(Coins.mint)) == ""


def test_a_retired_command_is_not_open():
    assert refusal(TypedMachine(NewCoins()), encode_call(Coins.pay, 1)) == ErrorCode.NOT_OPEN


def test_a_refused_key_causes_no_block_and_changes_nothing():
    sandbox = Sandbox(Coins(), caller=EVE)
    with pytest.raises(Rejected, match="unknown key"):
        sandbox.call(Coins.pay, 1)
    sandbox.caller = ANN
    with pytest.raises(Rejected, match="version 1 of Coins has no such open command"):
        sandbox.call(Coins.mint)
    with pytest.raises(CommandFailed, match="RuntimeError"):
        sandbox.call(Coins.pay, -1)
    assert sandbox.call(Coins.height) == 0
    assert sandbox.call(Coins.pay, 2) == 2


def test_an_account_calls_any_command_and_passes_the_same_checks():
    sandbox = Sandbox(Coins(), caller=Caller("acme"))
    sandbox.call(Coins.mint)
    with pytest.raises(Rejected, match="unknown key"):
        sandbox.call(Coins.pay, 1)


def test_an_open_command_needs_a_check_in_its_own_part():
    class Unchecked(Coins):
        @command(open_to_all=True)
        def mint(self) -> None: ...

    class Outer(Replicated):
        coins: Unchecked

        @Unchecked.mint.check
        def always(self) -> None: ...

    for owner in (Unchecked, Outer):
        with pytest.raises(ConfigurationError, match=r"Unchecked\.mint has no check"):
            Interface(owner)


def test_an_open_command_cannot_be_internal():
    class Hidden(Coins):
        @command(open_to_all=True, internal=True)
        def pay(self, amount: int) -> int:
            return 0

    with pytest.raises(ConfigurationError, match="both open and internal"):
        Interface(Hidden)


def test_an_upgrade_cannot_close_an_open_command():
    (difference,) = differences(Interface(NewCoins).program.schema, Interface(Coins).program.schema)
    assert "mint has open_to_all=True" in difference
