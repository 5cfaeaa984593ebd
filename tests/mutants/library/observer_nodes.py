"""What an observer and its clients enforce on real connections, broken on purpose."""

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.mutants.runner import Mutant, doing_nothing, fails, rewriting
from tests.node.observing import test_observer_node as tests
from tests.node.reconfig import test_authorities as authorities


def _mutant(name: str, breaks: str, target: str, make: Callable[[Any], Any], test: Any) -> Mutant:
    @wraps(test)
    async def in_a_dir() -> None:
        with TemporaryDirectory() as directory:
            await test(Path(directory))

    return Mutant(f"observer node: {name}", breaks, f"bftkit.{target}", make, fails(in_a_dir))


MUTANTS = (
    _mutant(
        "a client trusts any organization's observer",
        "An observer belongs to the client's own authority, unless the client names another.",
        "client.config:_ObserverDialer._dial",
        rewriting("each.name == self._authority()", "True"),
        authorities.test_a_client_trusts_another_organizations_observer_only_by_name_and_until_it_is_expelled,
    ),
    _mutant(
        "an expelled observer stays connected",
        "Removing an authority closes the connections that it admitted.",
        "node.frontend.client_listener:ClientListener.close_untrusted",
        doing_nothing,
        authorities.test_a_client_trusts_another_organizations_observer_only_by_name_and_until_it_is_expelled,
    ),
    _mutant(
        "a diverged state is served after a restart",
        "An observer whose state has differed from a certified one does not start from it again.",
        "node.observing.runtime:ObserverRuntime._run_on_disk",
        rewriting("parts.storage.exists(DIVERGED_FILE)", "False"),
        tests.test_an_observer_with_another_program_stops_until_its_data_is_deleted,
    ),
    _mutant(
        "a client accepts an older state",
        "Reads through an observer cover the client's own commands, also after a restart.",
        "client.runtime:ClientRuntime._ask_observer",
        rewriting("least = self._seen_height", "least = 0"),
        tests.test_a_client_never_reads_an_older_state_than_it_has_seen,
    ),
    _mutant(
        "a client accepts another observer",
        "A client trusts only the observer that it has named.",
        "client.config:_ObserverDialer._dial",
        rewriting('holder.rpartition("/")[2] or None', "None"),
        tests.test_a_client_trusts_only_the_observer_that_it_has_named,
    ),
    _mutant(
        "every client reads blocks",
        "Blocks and proofs need a reader's certificate at an observer too.",
        "node.frontend.client_listener:ClientConnection.authorized_requests",
        rewriting("self.sender_role", "SenderRole.READER"),
        tests.test_rights_and_revocations_hold_at_observers,
    ),
    _mutant(
        "revocations are ignored",
        "An observer refuses the certificates that are revoked in its state.",
        "node.observing.parts:ObserverParts.use_revoked",
        doing_nothing,
        tests.test_rights_and_revocations_hold_at_observers,
    ),
)
