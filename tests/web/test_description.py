"""Docstring sections become the matching OpenAPI fields."""

from bftkit import Replicated, command, query
from bftkit.app.typed.machine import interface_of
from bftkit.web.description import describe
from bftkit.web.documents import json_calls_of
from tests.web.market import Market


class Ledger(Replicated):
    @command
    def reset(self) -> None: ...
    @query
    def balance(self, account: str, cents: bool = False) -> int:
        """Look up a balance.

        Args:
            account: The account's name, for
                example: alice.
            cents (bool): Whether to count in cents.

        Returns:
            The current
            balance.

        Raises:
            Rejected: If the account is unknown.

        Pending transfers are excluded.
        """
        return 0


def test_docstring_sections_describe_parameters_results_and_errors():
    interface = interface_of(Ledger)
    operation = describe(interface, json_calls_of(interface), is_open=True)["paths"]["/api/v1/queries/balance"]["get"]
    assert operation["description"].split("\n\n") == [
        "Look up a balance.",
        "Pending transfers are excluded.",
        "**Errors**",
        "- `Rejected`: If the account is unknown.",
    ]
    assert [each["description"] for each in operation["parameters"]] == [
        "The account's name, for example: alice.",
        "Whether to count in cents.",
    ]
    answer = operation["responses"]["200"]["content"]["application/json"]["schema"]
    assert answer["properties"]["result"]["description"] == "The current balance."


def test_the_accepted_event_kinds_are_listed():
    operation = describe(interface_of(Market), {}, is_open=True)["paths"]["/api/v1/events"]["get"]
    assert set(operation["parameters"][-1]["schema"]["items"]["enum"]) == {"Paid", "Other", ""}
