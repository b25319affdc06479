"""The fleet's orders of erasures as this site knows them, with their secrets, envelopes and statements.

Other sites have all of it, so it is in no backup, and a damaged file begins anew.
"""

import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from agent.drivers.database.sqlite_files import DamagedContent, Durability, OnDamage, StoreFormat, open_store
from agent.features.erasure.logic.erasure_orders import order_id, rank_statement, roster_digest
from agent.foundation.state_entries import StateFolder
from agent.wire.erasure_messages import Roster, SignedOrder, SignedStatement, Statement
from agent.wire.membership_records import CertificateChain
from agent.wire.messagepack_codec import pack, unpack

FORMAT: Final = StoreFormat(
    version=1,
    durability=Durability.ALL_BUT_LAST_COMMIT,  # a write-ahead log would keep deleted secrets
    on_damage=OnDamage.START_ANEW,
    schema="""
    create table if not exists orders (id blob primary key, body blob, signature blob);
    create table if not exists rosters (digest blob primary key, packed blob);
    create table if not exists secrets (id blob primary key, secret blob) without rowid;
    create table if not exists envelopes (
        id blob, position integer, envelope blob, primary key (id, position)
    ) without rowid;
    create table if not exists sites (number integer primary key, site blob unique, passport blob);
    create table if not exists statements (
        id blob, number integer, body blob, signature blob, primary key (id, number)
    ) without rowid;
    create table if not exists unreported (id blob primary key) without rowid;
    """,
    pragmas=("secure_delete = on",),
    is_for_one_thread=False,
)


def order_store_path(state_dir: Path) -> Path:
    """Return the file, which exists from the first order on."""
    return state_dir / StateFolder.ERASURES / "orders.db"


class OrderStore:
    """Its methods block, and raise ``sqlite3.Error``, ``OSError``, or ``Malformed`` for a damaged row."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(0o700, exist_ok=True)
        self._db: sqlite3.Connection = open_store(path, FORMAT)

    def close(self) -> None:
        """Close the database."""
        self._db.close()

    def add_orders(self, orders: Iterable[SignedOrder], rosters: Iterable[Roster]) -> None:
        """Store verified orders with their rosters."""
        with self._db:
            for roster in rosters:
                self._db.execute("replace into rosters values (?, ?)", (roster_digest(roster), pack(roster)))
            for order in orders:
                self._db.execute("replace into orders values (?, ?, ?)", (order_id(order), order.body, order.signature))

    def read_orders(self) -> list[SignedOrder]:
        """Return all orders."""
        return [SignedOrder(*row) for row in self._db.execute("select body, signature from orders")]

    def read_roster(self, digest: bytes) -> Roster:
        """Return the roster of a stored order."""
        row = self._db.execute("select packed from rosters where digest = ?", (digest,)).fetchone()
        if row is None or roster_digest(roster := unpack(Roster, row[0])) != digest:
            raise DamagedContent("the list of an erasure's sites is damaged")
        return roster

    def add_secrets(self, secrets: Mapping[bytes, bytes]) -> None:
        """Store secrets by the ids of their orders."""
        with self._db:
            self._db.executemany("replace into secrets values (?, ?)", secrets.items())

    def read_secrets(self) -> dict[bytes, bytes]:
        """Return all secrets."""
        return dict(self._db.execute("select id, secret from secrets"))

    def remove_secrets(self, ids: Iterable[bytes]) -> None:
        """Overwrite the secrets of these orders."""
        with self._db:
            self._db.executemany("delete from secrets where id = ?", [(erasure,) for erasure in ids])

    def add_envelopes(self, erasure: bytes, envelopes: Sequence[bytes]) -> None:
        """Store an order's envelopes, which are in the order of its roster."""
        rows = [(erasure, position, envelope) for position, envelope in enumerate(envelopes) if envelope]
        with self._db:
            self._db.executemany("insert or ignore into envelopes values (?, ?, ?)", rows)

    def read_envelope(self, erasure: bytes, position: int | None) -> bytes:
        """Return the envelope for one site; empty if there is none."""
        query = "select envelope from envelopes where id = ? and position = ?"
        row = self._db.execute(query, (erasure, position)).fetchone()
        return row[0] if row else b""

    def remove_envelopes(self, ids: Iterable[bytes]) -> None:
        """Overwrite the envelopes of these orders."""
        with self._db:
            self._db.executemany("delete from envelopes where id = ?", [(erasure,) for erasure in ids])

    def add_statements(self, statements: Iterable[tuple[bytes, SignedStatement]], *, are_own: bool = False) -> None:
        """Store verified statements with the ids of their sites, unless one that counts more is stored."""
        with self._db:
            for site, signed in statements:
                statement = unpack(Statement, signed.body)
                self._db.execute("insert or ignore into sites values (null, ?, ?)", (site, pack(signed.passport)))
                (number,) = self._db.execute("select number from sites where site = ?", (site,)).fetchone()
                key = (statement.order, number)
                stored = self._db.execute("select body from statements where id = ? and number = ?", key).fetchone()
                if stored is None or rank_statement(unpack(Statement, stored[0])) < rank_statement(statement):
                    self._db.execute(
                        "replace into statements values (?, ?, ?, ?)", (*key, signed.body, signed.signature)
                    )
                if are_own:
                    self._db.execute("replace into unreported values (?)", (statement.order,))

    def read_statements(self, erasure: bytes) -> dict[bytes, SignedStatement]:
        """Return the statements about an order by the ids of their sites."""
        query = "select site, body, signature, passport from statements join sites using (number) where id = ?"
        return {
            site: SignedStatement(body, signature, unpack(CertificateChain, passport))
            for site, body, signature, passport in self._db.execute(query, (erasure,))
        }

    def read_statements_of(self, site: bytes) -> list[Statement]:
        """Return one site's statements about all orders."""
        query = (
            "select statements.body from sites cross join orders cross join statements"  # so as to use the primary key
            " where site = ? and statements.id = orders.id and statements.number = sites.number"
        )
        return [unpack(Statement, body) for (body,) in self._db.execute(query, (site,))]

    def read_unreported(self) -> set[bytes]:
        """Return the orders whose keepers lack this site's latest statement."""
        return {erasure for (erasure,) in self._db.execute("select id from unreported")}

    def mark_reported(self, ids: Iterable[bytes]) -> None:
        """Note that a keeper has this site's statements about these orders."""
        with self._db:
            self._db.executemany("delete from unreported where id = ?", [(erasure,) for erasure in ids])
