"""`bftkit call`: call a command or query of a typed application."""

from typing import TYPE_CHECKING

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_or_observer
from bftkit.cli.options import WordsCommand, as_plain, emit, json_option, timeout_option, to_text
from bftkit.cli.signals import explain_interruption
from bftkit.errors import ConfigurationError, OutcomeUnknown

if TYPE_CHECKING:
    from bftkit.typed.procedures import Procedure


@click.command(cls=WordsCommand)
@click.argument("words", metavar="METHOD [ARGUMENT]...", nargs=-1)
@cluster_or_observer
@timeout_option
@json_option
def call(words: tuple[str, ...], cluster: ClusterLocation, timeout: float, as_json: bool) -> None:
    """Call a METHOD of the cluster's application, such as: deposit eve 5.

    It is a command or a query of a class derived from `bftkit.Replicated`. Lists and objects are written as JSON.
    Without a METHOD, the error lists all of them.
    """
    from bftkit.typed.calls import value_in
    from bftkit.typed.machine import TypedMachine
    from bftkit.typed.samples import call_from_words

    application = cluster.application()
    if not isinstance(application, TypedMachine):
        raise ConfigurationError("the application of this cluster is no typed class: use `bftkit submit` and `query`")
    procedure, data = call_from_words(application.interface.procedures, words)
    with (
        explain_interruption("a command may have been executed: look at its effect before you call it again"),
        cluster.pointing_to_explain(),
    ):
        result, height = anyio.run(_call, cluster, procedure, data, timeout)
    text = to_text(application, result, data)
    emit({"result": as_plain(value_in(procedure, result)), "height": height}, text, as_json=as_json)


async def _call(
    cluster: ClusterLocation, procedure: "Procedure", data: bytes, timeout: float
) -> tuple[bytes, int | None]:

    async with cluster.client(sessions=not procedure.is_query, open_timeout_s=timeout) as client:
        if procedure.is_query:
            found = await client.read(data, timeout=timeout)
            return found.answer, found.height
        try:
            receipt = await client.submit(data, timeout=timeout)
        except OutcomeUnknown as error:
            # No later process can repeat the command under the same id, so the outcome stays unknown.
            raise OutcomeUnknown(error.command_id, error.reason, is_final=True) from error
        return receipt.result, receipt.height
