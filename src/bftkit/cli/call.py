"""`bftkit call`: call a command or query of a typed application."""

from typing import Any

import anyio
import click

from bftkit.cli.cluster.location import ClusterLocation, cluster_or_observer
from bftkit.cli.options import WordsCommand, as_plain, emit, json_option, timeout_option, to_text
from bftkit.cli.query import print_answer
from bftkit.cli.signals import explain_interruption
from bftkit.cli.submit import submit_once
from bftkit.errors import ConfigurationError


@click.command(cls=WordsCommand)
@click.argument("words", metavar="METHOD [ARGUMENT]...", nargs=-1)
@cluster_or_observer
@timeout_option
@json_option
def call(words: tuple[str, ...], cluster: ClusterLocation, timeout: float, as_json: bool) -> None:
    """Call a METHOD of the cluster's application, for example: deposit eve 5.

    METHOD is a command or query of a `bftkit.Replicated` subclass. Omit it to list the methods. Write lists and objects
    as JSON, and None as null.
    """
    from bftkit.app.typed.calls import value_in
    from bftkit.app.typed.machine import TypedMachine
    from bftkit.app.typed.samples import call_from_words

    application = cluster.application()
    if not isinstance(application, TypedMachine):
        raise ConfigurationError(
            "the cluster's application is not a typed class: use `bftkit submit` or `bftkit query`"
        )
    procedure, data = call_from_words(application.interface.procedures, words)
    cluster = cluster.for_call(application, data)

    def shown(result: bytes, height: int | None) -> tuple[dict[str, Any], str]:
        text = to_text(application, result, data)
        value = as_plain(value_in(procedure, result), procedure.results.layout)
        return {"result": value, "height": height}, text

    if procedure.is_query:
        print_answer(cluster, data, lambda found: shown(found.answer, found.height), timeout, as_json=as_json)
        return
    with (
        explain_interruption("the command may have been executed: check its effect before retrying"),
        cluster.with_explain_hint(),
    ):
        receipt = anyio.run(submit_once, cluster, data, timeout)
    emit(*shown(receipt.result, receipt.height), as_json=as_json)
