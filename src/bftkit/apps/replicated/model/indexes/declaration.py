"""`Index`, and the translation of Python attributes to their stored names and encodings."""

from collections.abc import Iterable
from typing import NamedTuple, get_origin

from msgspec import inspect as types

from bftkit.apps.replicated.model.indexes.assignments import report_assignments
from bftkit.apps.replicated.model.indexes.entries import MAX_ATTRIBUTES, IndexSchema
from bftkit.apps.replicated.model.keys import NONE, Encode, named_tuple_encoder, scalar_encoder
from bftkit.apps.replicated.model.values import Layout
from bftkit.errors import ConfigurationError


class Index:
    """Declares a secondary index on attributes of a table's rows, for `Table.filter` and `Table.order_by`.

    ::

        class Shop(Replicated):
            users: Annotated[Table[int, User], Index("email", unique=True), Index("city", "born")]

    The rows must be dataclasses, Structs or NamedTuples. An indexed attribute is a `bool`, a `float`, or has a key type
    other than a tuple, or is a NamedTuple of such types, like `Caller`. It may be optional.

    Args:
        *attributes: The names of one to eight attributes, in sort order.
        unique: Whether to reject a command that leaves two rows with the same values. As in SQL, a row is exempt if
            one of the values is None.

    Attributes:
        attributes: The names of the indexed attributes.
        unique: Whether the index refuses duplicates.

    Raises:
        TypeError: The attributes are not one to eight different names.
    """

    def __init__(self, *attributes: str, unique: bool = False) -> None:
        names = {each for each in attributes if type(each) is str}
        if not 1 <= len(names) == len(attributes) <= MAX_ATTRIBUTES:
            raise TypeError(
                f'invalid index: expected 1 to {MAX_ATTRIBUTES} different attribute names, as in Index("city", "born")'
            )
        self.attributes: tuple[str, ...] = attributes
        self.unique: bool = bool(unique)

    def __repr__(self) -> str:
        return f"Index({', '.join(map(repr, self.attributes))}{', unique=True' * self.unique})"


class Column(NamedTuple):
    """An attribute that can be indexed."""

    stored_name: str
    encode: Encode
    """Checks the type of a value in a lookup, and encodes the value."""


class Columns:
    """The attributes of a table's rows, by their names in Python.

    All attributes are inspected in advance, so that a lookup needs the same stack depth on all nodes.
    """

    def __init__(self, rows: Layout, table: str) -> None:
        self._table = table
        self._by_name: dict[str, Column | None] = {}
        self.owner: type | None = None
        """The class of the rows, or None if their type cannot be indexed."""
        kind = _bare(types.type_info(rows.annotation))
        if isinstance(kind, types.StructType | types.DataclassType | types.NamedTupleType):
            self.owner = get_origin(kind.cls) or kind.cls
            for field, stored in zip(kind.fields, rows.shape.attributes, strict=True):
                encode = _encoder(_bare(field.type), f"invalid value for the attribute {field.name} of {table}")
                self._by_name[field.name] = None if encode is None else Column(stored.name, encode)

    def __getitem__(self, name: str) -> Column:
        """Return an attribute, or raise TypeError if it does not exist or cannot be indexed."""
        if (column := self._by_name.get(name)) is not None:
            return column
        if self.owner is None:
            raise TypeError(f"cannot index {self._table}: its row type must be one dataclass, Struct or NamedTuple")
        if name not in self._by_name:
            advice = (
                "for descending order, pass reverse=True"
                if name.startswith("-")
                else "expected " + ", ".join(self._by_name)
            )
            raise TypeError(f"unknown attribute {name!r} in the rows of {self._table}; {advice}")
        raise TypeError(
            f"cannot index the attribute {name} of {self._table}: expected one of str, bytes, int, bool, float, "
            "Decimal, UUID, date, datetime, an enum or a NamedTuple of them, which may be optional"
        )


def _encoder(kind: types.Type, fault: str) -> Encode | None:
    kinds = map(_bare, kind.types if isinstance(kind, types.UnionType) else (kind,))
    others = [each for each in kinds if not isinstance(each, types.NoneType)]
    if len(others) != 1:
        return None
    encode = named_tuple_encoder(others[0], fault) or scalar_encoder(others[0], fault, is_search=True)
    if encode is None:
        return None
    return lambda value: NONE if value is None else encode(value)


def _bare(kind: types.Type) -> types.Type:
    return kind.type if isinstance(kind, types.Metadata) else kind


def declare(indexes: Iterable[Index], columns: Columns, table: str) -> tuple[IndexSchema, ...]:
    """Return the schemas of a table's indexes in canonical order, and prepare the class of its rows.

    Raises:
        ConfigurationError: An index is invalid or is declared twice.
    """
    schemas = {}
    for index in indexes:
        try:
            names = tuple(columns[name].stored_name for name in index.attributes)
        except TypeError as error:
            raise ConfigurationError(str(error)) from None
        if names in schemas:
            raise ConfigurationError(f"duplicate index on {table}: {index!r}; declare it once")
        schemas[names] = IndexSchema(names, index.unique)
        report_assignments(columns.owner)
    return tuple(sorted(schemas.values()))
