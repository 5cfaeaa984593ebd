"""The schema and loader of `signer.toml`, and the layout of a signer's directory."""

from pathlib import Path
from typing import Annotated

import msgspec

from bftkit.core.membership import name_problem
from bftkit.errors import ConfigurationError
from bftkit.host.config.errors import Problem, render
from bftkit.host.config.node_schema import signer_address_in, signer_address_rule
from bftkit.host.config.schema import RESTART, key
from bftkit.host.config.toml_file import ConfigFile
from bftkit.host.storage.plain_file import reading_files

SIGNER_FILE = "signer.toml"
FIRST_KEY_FILE = "keys/consensus.key"
TLS_DIR = "keys/tls"


class ServiceSection(msgspec.Struct, frozen=True, kw_only=True):
    """`[service]`: the member that this signer signs for, and the signer's listen address."""

    member: Annotated[str, key("Name of the member. The guard is bound to it.", RESTART, name_problem)]
    listen: Annotated[
        str,
        key("unix:PATH, or host:port for mutual TLS; host 0.0.0.0 is all interfaces.", RESTART, signer_address_rule),
    ]


class SignerFile(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `signer.toml`.

    Paths are relative to the file.
    """

    service: ServiceSection


@reading_files()
def load_signer_file(directory: Path) -> ServiceSection:
    """Load `signer.toml` from a signer's directory.

    Raises:
        ConfigurationError: The file has problems. The exception lists all of them.
    """
    problems: list[Problem] = []
    file = ConfigFile(directory / SIGNER_FILE, problems)
    values = file.table((), file.content, SignerFile) if file.is_readable else {}
    if problems:
        raise ConfigurationError(render(problems), problems)
    found = msgspec.convert(values, SignerFile).service
    return msgspec.structs.replace(found, listen=signer_address_in(directory, found.listen))
