"""Database writes that a machine asks for; the driver commits them in one transaction.

The tables and their columns are defined once, in ``agent.drivers.database.store_schema``; scalars only.
"""

from collections.abc import Mapping

from agent.foundation.frozen_struct import Struct

Scalar = int | float | str | bytes | None


class Put(Struct):
    """Insert the row, or replace the one with the same primary key."""

    table: str
    row: Mapping[str, Scalar]


class Delete(Struct):
    """Remove the row with this primary key, if it is there."""

    table: str
    key: tuple[Scalar, ...]


Write = Put | Delete
