"""Build a node's hello message, which carries its identity and current epoch settings in the handshake."""

from collections.abc import Callable, Mapping, Sequence

import msgspec

from bftkit.core.epoch import EpochConfig
from bftkit.core.ids import canonical
from bftkit.core.statement import PrivateKey
from bftkit.protocol.wire.handshake import LocalIdentity
from bftkit.protocol.wire.shared_settings import PROGRAM_SETTING, shown_settings

_EXCLUDED = frozenset({"cluster", "epoch", "members", "governed"})
"""`EpochConfig` fields that a hello message carries separately or covers through the configuration digest."""


class HelloFactory:
    """Builds the hello message for each handshake.

    The node calls `enter` at the start of each epoch.

    In the first epoch the settings are those of the genesis file, so that a refusal names a differing setting as the
    operator wrote it. In later epochs they are those of the signed `EpochConfig`, and the `lasting` settings, which no
    reconfiguration changes.

    After a key rotation, the other members may already be in an epoch that lists this node's new key, and refuse the
    old key. The identity therefore includes all newer keys, which `Authenticator` tries after a refusal.
    """

    def __init__(
        self, first: LocalIdentity, lasting: Mapping[str, bytes], later_keys: Callable[[], Sequence[PrivateKey]]
    ) -> None:
        self._identity = first
        self._lasting = dict(lasting)
        self.rotated_keys = later_keys
        """A callable that returns the keys created by key rotation, oldest first."""
        self._application, self._first_schema = "", b""
        self._without_program = first.config

    def present(self, application: str, first_schema: bytes) -> None:
        """Add the application name and, in the first epoch, the initial schema to the settings that peers compare."""
        self._application, self._first_schema = application, first_schema
        self._publish()

    def _publish(self) -> None:
        schema = b"" if self._identity.epoch else self._first_schema
        program = shown_settings({PROGRAM_SETTING: canonical((self._application, schema))})
        config = tuple(sorted((*self._without_program, *program)))
        self._identity = msgspec.structs.replace(self._identity, config=config)

    def __call__(self) -> LocalIdentity:
        """Return the identity for the next handshake."""
        return msgspec.structs.replace(self._identity, newer_keys=tuple(self._newer_keys()))

    def _newer_keys(self) -> Sequence[PrivateKey]:
        """Return the rotated keys that are newer than the current signing key, newest first."""
        later = self.rotated_keys()
        public_keys = [key.public_key for key in later]
        own = self._identity.key.public_key
        first = public_keys.index(own) + 1 if own in public_keys else 0
        return later[first:][::-1]

    def enter(self, config: EpochConfig, key: PrivateKey) -> None:
        """Use this epoch's settings and key in future handshakes.

        Open connections are unaffected.
        """
        # This keeps the settings of the genesis file in the first epoch.
        if config.epoch == self._identity.epoch:
            return
        settings = msgspec.structs.asdict(config)
        included = {name: msgspec.json.encode(value) for name, value in settings.items() if name not in _EXCLUDED}
        self._identity = msgspec.structs.replace(
            self._identity.in_epoch(config),
            key=key,
            config_digest=config.digest(),
        )
        self._without_program = shown_settings({**self._lasting, **included})
        self._publish()
