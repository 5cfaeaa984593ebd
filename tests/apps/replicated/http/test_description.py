"""Docstring sections become the matching OpenAPI fields."""

import pytest

from bftkit import Replicated, command, query
from bftkit.apps.replicated.http.description import describe
from bftkit.apps.replicated.http.problems import ProblemCode
from tests.apps.replicated.http.parts import running
from tests.apps.replicated.http.test_documents import version_of
from tests.docs.pages import text_of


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
    operation = describe(version_of(Ledger), is_public=True)["paths"]["/calls/balance"]["get"]
    assert operation["description"].split("\n\n") == [
        "Look up a balance.",
        "Pending transfers are excluded.",
        "**Errors**",
        "- `Rejected`: If the account is unknown.",
    ]
    assert [each["description"] for each in operation["parameters"][:2]] == [
        "The account's name, for example: alice.",
        "Whether to count in cents.",
    ]
    answer = operation["responses"]["200"]["content"]["application/json"]["schema"]
    assert answer["properties"]["result"]["description"] == "The current balance."


def test_the_reference_lists_every_problem():
    for code in ProblemCode:
        assert f"| {code.status} | `{code.name.lower()}` | {code.meaning} |" in text_of("docs/reference/http.md")


def references(value):
    for key, each in value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ():
        yield from [each] if key == "$ref" else references(each)


@pytest.mark.anyio
@pytest.mark.network
async def test_the_description_has_the_public_methods_and_no_loose_reference():
    async with running() as site:
        document = (await site.get("/openapi.json")).json()
    assert {"/calls/deposit", "/calls/bftkit.approve", "/transactions"} <= set(document["paths"])
    assert "/calls/close" not in document["paths"]
    for reference in references(document):
        _, _, section, name = reference.split("/")
        assert name in document["components"][section]
