"""Choose the index for a lookup, and compute the range of its entries."""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection
from bftkit.apps.replicated.model.indexes.backfill import IndexBackfill
from bftkit.apps.replicated.model.indexes.declaration import Column, Columns
from bftkit.apps.replicated.model.indexes.entries import SORTED_BYTES, IndexSchema, abbreviated
from bftkit.apps.replicated.model.keys import NONE, KeyCodec, after_prefix, encode_prefix
from bftkit.errors import Rejected


class Lookup(NamedTuple):
    """The conditions and the sort order of a `Selection`."""

    table: str
    columns: Columns
    declared: tuple[IndexSchema, ...]
    """The indexes of the program, which may differ from those of the active schema."""
    equal: dict[str, bytes]
    """The encoded value that each attribute must have, by stored name."""
    order: tuple[Column, ...] = ()

    def filter(self, values: dict[str, object]) -> Lookup:
        """Return a lookup for the rows whose attributes have `values`."""
        equal = {self.columns[name].stored_name: self.columns[name].encode(value) for name, value in values.items()}
        return Lookup(self.table, self.columns, self.declared, equal)

    def order_by(self, names: Iterable[str]) -> Lookup:
        """Return this lookup with another sort order."""
        return self._replace(order=tuple(self.columns[name] for name in names))

    def _served_by(self, indexes: Iterable[IndexSchema]) -> list[IndexSchema]:
        count, order = len(self.equal), tuple(each.stored_name for each in self.order)
        return [
            each
            for each in indexes
            if self.equal.keys() == set(each.attributes[:count]) and each.attributes[count:][: len(order)] == order
        ]

    def usable(self, active: Sequence[IndexSchema], backfills: Sequence[IndexBackfill]) -> list[IndexSchema]:
        """Return the complete indexes that can answer the lookup, shortest first.

        Raises:
            Rejected: The index awaits an upgrade or is incomplete.
            TypeError: No index fits.
        """
        if not self.equal and not self.order:
            raise TypeError(f"empty filter on {self.table}: name an attribute, or scan the table itself")
        suitable, incomplete = self._served_by(active), [each.index for each in backfills]
        if ready := [each for each in suitable if not incomplete or each.prefix(self.table) not in incomplete]:
            return sorted(ready, key=lambda each: len(each.attributes))
        if suitable:
            raise rejection(ErrorCode.INDEX_NOT_READY, self.table, ", ".join(suitable[0].attributes))
        if new := self._served_by(self.declared):  # only if an embedding program reads through its newest class
            raise Rejected(
                f"index not ready: {new[0].title(self.table)} needs an upgrade to the version that declares it"
            )
        names = ", ".join([*self.equal, *(each.stored_name for each in self.order)])
        raise TypeError(f"missing index on {self.table}({names}): declare an Index that starts with these attributes")

    def bounds(self, index: IndexSchema, keys: KeyCodec, start: Any, stop: Any, prefix: Any) -> tuple[bytes, bytes]:
        """Return the half-open range of the entries of `index` that a scan selects.

        Raises:
            TypeError: An option does not match the sort order.
            ValueError: The prefix is longer than `SORTED_BYTES`.
        """
        fixed = (abbreviated(self.equal[name]) for name in index.attributes[: len(self.equal)])
        low = base = index.prefix(self.table) + b"".join(fixed)
        encoders = [each.encode for each in self.order]
        if len(self.equal) + len(self.order) == len(index.attributes):
            encoders.append(keys.partial)

        def items_of(bound: Any) -> tuple[Any, ...]:
            items = bound if self.order and isinstance(bound, tuple) else (bound,)
            if len(items) > len(encoders):
                raise TypeError(
                    f"invalid range for {index.title(self.table)}: a bound has one item for each attribute in "
                    "`order_by`, and may end with a key only if the lookup names all attributes of the index"
                )
            return items

        def position(bound: Any) -> bytes:
            return base + b"".join(abbreviated(encoders[at](item)) for at, item in enumerate(items_of(bound)))

        if self.order and isinstance(prefix, tuple):
            low = position(prefix)
        elif prefix is not None:
            low += encode_prefix(items_of(prefix)[0], encoders[0], self.table)
            if len(low) - len(base) > SORTED_BYTES:
                raise ValueError(f"prefix too long: an index sorts by the first {SORTED_BYTES:,} bytes of a value")
        high = after_prefix(low) if stop is None else min(after_prefix(low), position(stop))
        if stop is not None and start is None and not isinstance(stop, tuple):
            low = max(low, after_prefix(base + NONE))  # as in SQL, None is not less than a value
        return low if start is None else max(low, position(start)), high
