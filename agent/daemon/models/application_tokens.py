"""The operator's tokens for applications.

A change is written to disk first, then sent to the gateway, then confirmed to the operator. A
gateway that starts gets all valid tokens before anything else.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from aiohttp import web

from agent.config.sections.network import ListenSection
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.roles import LoginRoute, PageRoute
from agent.daemon.core.findings import Finding, problem_if
from agent.daemon.core.listen_checks import host_port
from agent.daemon.core.store_queries import read_meta
from agent.daemon.core.witness_records import RecordContributor, WitnessRecords
from agent.drivers.database.sqlite_utils_light_import import Database
from agent.drivers.database.store import Store
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import UsageError
from agent.foundation.valid_name_patterns import NAME
from agent.logic.serving.cluster_wide_application_tokens import (
    apply_entries,
    as_scope,
    require_active,
    valid_elsewhere,
    valid_here,
)
from agent.logic.serving.revoked_tokens import REVOKED_KEY, RevokedTokens
from agent.logic.serving.token_authentication import (
    EVERY_MODEL,
    LOCAL,
    MAKE_ONE,
    PAGE,
    SECRET_BYTES,
    SERVE,
    check_scopes,
    mint,
)
from agent.logic.serving.token_store import TABLE, StoredToken, TokenChange, TokenStore
from agent.logic.site.entries_in_force import list_all_entries, list_entries
from agent.logic.site.site import Site
from agent.wire.answers.application_tokens import ChangedToken, NewToken, OperatorToken, TokenList, TokenRow
from agent.wire.catalog_documents import Scope
from agent.wire.documents.application import ApplicationEntry, EntryToken, token_id
from agent.wire.gateway_control_messages import ApplicationToken

LIFE_S = (60.0, 10 * 365 * 86_400.0)
"""Bounds of a token's life. More than ten years is a mistyped unit; ``life_s`` 0 means no limit."""
INTERNAL_TOKENS_MAX = 256
"""One for each publisher that asks models here; the oldest is made anew when it is needed again."""

Admitted = tuple[tuple[ApplicationToken, ...], tuple[ApplicationEntry, ...], bool, tuple[ApplicationToken, ...], bool]
"""The valid tokens, the active entries, whether further tokens are held back, those valid only elsewhere, and whether
this machine's programs need no token."""
Tell = Callable[[], Awaitable[bool]]


class AdminApplications:
    """The tokens that applications may use at one site.

    Keys of a token's row: name, id, scopes [str], created_at, expires_at, revoked_at (Unix seconds or None),
    state (``valid`` | ``ended`` | ``revoked`` | ``suspended``: its entry is withdrawn, and of the fleet's
    ``elsewhere``: it is not valid at this
    site), is_fleet (a document of the catalog says so).
    """

    def __init__(self, store: Store, book: TokenStore, listen: ListenSection, site: Site | None) -> None:
        """Not for callers: use ``open``."""
        self._store, self._book, self.listen, self._site = store, book, listen, site
        self._changing = asyncio.Lock()
        self._internal_tokens: dict[tuple[str, ...], tuple[str, ApplicationToken]] = {}
        """Each secret with its token, by its name and the patterns of its models."""
        self._fleet_tokens: tuple[ApplicationToken, ...] = ()
        self._tokens_elsewhere: tuple[ApplicationToken, ...] = ()
        self._fleet_sources: object = None
        """What those were derived from; the gateway's tokens are compared every second."""
        self._notes: WitnessRecords | None = None
        self._awaits_witnesses = False
        self._created_anew: set[bytes] = set()
        """The hashes of the tokens that were made during that wait, which no witness can know as revoked."""
        self.tell: Tell | None = None
        """Sends the valid tokens to the gateway; returns whether it has confirmed them."""

    @classmethod
    async def open(cls, store: Store, listen: ListenSection, site: Site | None = None) -> "AdminApplications":
        """Load the tokens from the database.

        Args:
            store: of this site.
            listen: says who can reach the applications' ports.
            site: has the catalog with tokens that are valid at every site.
        """

        def read(database: Database) -> list[StoredToken]:
            return [
                StoredToken(
                    row["name"],
                    row["hash"],
                    tuple(row["scopes"].split()),
                    row["created_at"],
                    row["expires_at"],
                    row["revoked_at"],
                )
                for row in database[TABLE].rows
            ]

        return cls(store, TokenStore(await store.read(read)), listen, site)

    @property
    def certificate(self) -> str:
        """File of the certificate that the applications' ports use; empty without TLS."""
        return str(self.listen.http_certificate or "")

    @property
    def here(self) -> int:
        """Number of valid tokens that only this site knows."""
        return len(self._book.valid(wall_s()))

    @property
    def is_token_required(self) -> bool:
        """Whether requests without a token are refused."""
        return self.listen.is_token_required or (self.listen.http_tokens == "auto" and self._has_applications())

    def _has_applications(self) -> bool:
        """Revoked and suspended ones count, or the last customer to lose its token would get every model."""
        if any(token.name != SERVE for token in self._book.all()):
            return True
        return self._site is not None and bool(self._list_entries() or self._site.catalog.of_kind(Scope))

    def valid(self) -> tuple[ApplicationToken, ...]:
        """All valid tokens, for the gateway; this site's own take precedence over the fleet's."""
        own = apply_entries(self._book.valid(wall_s()), self._list_entries())
        tokens = [*own, *self._of_fleet()]
        if self._awaits_witnesses:
            tokens = [token for token in own if token.hash in self._created_anew]
        return (*tokens, *(token for _, token in self._internal_tokens.values()))

    def list_admitted(self) -> Admitted:
        """Return all that the gateway knows of applications."""
        entries = {} if self._site is None else list_entries(self._site)
        valid = self.valid()  # also brings those of other jurisdictions up to date
        return (
            valid,
            tuple(entries.values()),
            self._awaits_witnesses,
            self._tokens_elsewhere,
            not self.is_token_required,
        )

    def _list_entries(self) -> dict[str, ApplicationEntry]:
        return {} if self._site is None else list_all_entries(self._site)

    def _of_fleet(self) -> tuple[ApplicationToken, ...]:
        if self._site is None:
            return ()
        jurisdiction = self._site.identity.claims.jurisdiction
        scopes = self._site.catalog.of_kind(Scope)
        tokens = self._site.catalog.of_kind(EntryToken)
        groups = self._site.trust.groups
        entries = self._list_entries()
        sources = (scopes, tokens, entries, jurisdiction, groups)
        if sources != self._fleet_sources:
            # A token may arrive before its entry, and must not be valid without it.
            bound = [as_scope(token) for token in tokens if token.application in entries]
            self._fleet_tokens = apply_entries(valid_here([*scopes, *bound], jurisdiction, groups), entries)
            self._tokens_elsewhere = apply_entries(valid_elsewhere([*scopes, *bound], jurisdiction, groups), entries)
            self._fleet_sources = sources
        return self._fleet_tokens

    async def for_page(self, models: tuple[str, ...] = ("*",)) -> str:
        """The token with which the web UI and logins ask these models. Only this process knows it."""
        return await self._find_internal(PAGE, (EVERY_MODEL,), () if "*" in models else models)

    async def for_operator(self) -> str:
        """The token of commands at the admin socket. Its requests count as those without a token do elsewhere."""
        return await self._find_internal(LOCAL, (), ())

    async def _find_internal(self, name: str, scopes: tuple[str, ...], models: tuple[str, ...]) -> str:
        key = (name, *models)
        async with self._changing:  # a second request must not use it before the gateway has it
            if key not in self._internal_tokens:
                if len(self._internal_tokens) >= INTERNAL_TOKENS_MAX:
                    del self._internal_tokens[next(iter(self._internal_tokens))]
                secret, digest = mint(os.urandom(SECRET_BYTES))
                self._internal_tokens[key] = secret, ApplicationToken(name, digest, scopes, 0.0, models=models)
                assert self.tell is not None, "set before the admin socket opens"
                await self.tell()
            return self._internal_tokens[key][0]

    # --- witnesses ---------------------------------------------------------------------------------
    def keep_revocations_in(self, notes: WitnessRecords) -> None:
        """Have revocations outlive this machine, and hold back the tokens while some may be missing."""
        self._notes = notes
        self._awaits_witnesses = notes.is_waiting
        notes.add(RecordContributor("tokens", self._read_part, self._merge_part, self._end_wait))

    async def _read_revoked(self) -> RevokedTokens:
        """Earlier releases have marked a revocation only in the token's row."""
        stored = RevokedTokens.unpack(await read_meta(self._store, REVOKED_KEY) or b"")
        return stored.with_tokens(self._book.all())

    async def _read_part(self) -> bytes:
        return (await self._read_revoked()).pack()

    async def _merge_part(self, part: bytes) -> None:
        async with self._changing:
            known = await self._read_revoked()
            revoked = known.merged(RevokedTokens.unpack(part))
            for token in self._book.all():
                if token.revoked_at is None and (revoked_at := revoked.time_of(token)) is not None:
                    await self._change(self._book.revoke(token.name, revoked_at))
            if revoked != known:
                await self._store.commit([revoked.put()])

    async def _end_wait(self, _: bool) -> None:  # noqa: FBT001 - the signature of ``RecordContributor.conclude``
        self._awaits_witnesses = False
        assert self.tell is not None, "set before the tasks start"
        await self.tell()

    # --- the operator ------------------------------------------------------------------------------
    def tokens(self) -> list[TokenRow]:
        """All tokens."""
        valid = {token.hash for token in self._of_fleet()}
        catalog = self._site.catalog if self._site is not None else ()
        fleet = []
        for entry in catalog:
            body = as_scope(entry.body) if isinstance(entry.body, EntryToken) else entry.body
            if isinstance(body, Scope):
                fleet.append(_fleet_row(body, entry.document.stamp.wall_ms / 1000, valid))
        rows = [*map(_row, self._book.all()), *sorted(fleet, key=lambda row: (row.name, row.created_at))]
        withdrawn = {name for name, terms in self._list_entries().items() if not terms.is_active}
        for row in rows:
            if row.name in withdrawn and row.state in ("valid", "elsewhere"):
                row.state = "suspended"
        return rows

    async def create(self, name: str, scopes: tuple[str, ...], life_s: float) -> NewToken:
        """Make a token that ends after ``life_s`` (0: never); durable when this returns.

        Raises:
            UsageError: the name is taken, or there are too many.
        """
        require_active(self._list_entries().get(name))
        token, digest = mint(os.urandom(SECRET_BYTES))
        async with self._changing:
            now = wall_s()
            expires_at = now + life_s if life_s else None
            kept = StoredToken(name, digest, scopes, now, expires_at)
            if self._awaits_witnesses:
                self._created_anew.add(digest)
            return NewToken.read({"token": token} | await self._change(self._book.create(kept, now)))

    async def revoke(self, name: str) -> ChangedToken:
        """Revoke the token of ``name``; durable when this returns.

        Raises:
            NotFound: there is none.
        """
        async with self._changing:
            row = await self._change(self._book.revoke(name, wall_s()))
        if self._notes is not None and (warning := await self._notes.publish()):
            row.warning = warning
        return row

    async def _change(self, change: TokenChange) -> ChangedToken:
        revoked = (await self._read_revoked()).with_tokens([change.token])
        await self._store.commit([*change.writes(), revoked.put()])
        self._book.apply(change)
        assert self.tell is not None, "set before the admin socket opens"
        changed = ChangedToken.read(_row(change.token))
        changed.is_in_force = await self.tell()
        return changed

    # --- for status and doctor ---------------------------------------------------------------------
    def check(self) -> Finding:
        """Who may use this site."""
        listen, valid = self.listen, len(self.valid()) - len(self._internal_tokens)
        where = host_port(listen.http_host, listen.http_port)
        count = f"{valid} valid {'token' if valid == 1 else 'tokens'}"
        if self.is_token_required and self._awaits_witnesses:
            return Finding("tokens", "not_measured", "they are held back until the witnesses have responded")
        if self.is_token_required:
            evidence = f"applications need a token at {where}; there is none: all are refused"
            return Finding("tokens", problem_if(not valid), count if valid else evidence, MAKE_ONE)
        if listen.is_local:
            return Finding("tokens", "ok", f"not needed at {where}; {count}")
        evidence = f'whoever reaches {where} may use this site: [listen] http_tokens = "never"'
        return Finding("tokens", "problem", evidence, "remove that line, and make tokens for applications")

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(_: web.Request) -> web.Response:
            return answer(TokenList(tokens=self.tokens()))

        async def create(request: web.Request) -> web.Response:
            body = await read_object(request, {"name", "scopes", "life_s"})
            scopes = body.get("scopes")
            if not isinstance(scopes, list) or not all(isinstance(scope, str) for scope in scopes):
                raise UsageError("scopes: expected a list of scopes")
            life_s, (low, high) = body.get("life_s", 0), LIFE_S
            if type(life_s) not in (int, float) or not (life_s == 0 or low <= life_s <= high):
                raise UsageError(f"life_s: {life_s!r}", why=f"expected {low:g} to {high:g} seconds, or 0: no end")
            return answer(await self.create(_name(body), check_scopes(scopes), float(life_s)))

        async def revoke(request: web.Request) -> web.Response:
            return answer(await self.revoke(_name(await read_object(request, {"name"}))))

        async def for_operator(_: web.Request) -> web.Response:
            return answer(OperatorToken(token=await self.for_operator()))

        return [
            web.get("/1/applications/operator-token", for_operator),
            PageRoute("admin", web.get("/1/applications/tokens", show)),
            web.post("/1/applications/tokens", create),
            LoginRoute("admin", web.post("/1/applications/revoke", revoke)),
        ]


def _row(token: StoredToken) -> TokenRow:
    return TokenRow(
        name=token.name,
        id=token_id(token.hash),
        scopes=list(token.scopes),
        created_at=token.created_at,
        expires_at=token.expires_at,
        revoked_at=token.revoked_at,
        state=token.state(wall_s()),
        is_fleet=False,
    )


def _fleet_row(scope: Scope, at: float, valid: set[bytes]) -> TokenRow:
    expires_at = float(scope.expires_at_s) or None
    state = "valid" if not valid.isdisjoint(scope.tokens) else "elsewhere"
    if not scope.is_active:
        state = "revoked"
    elif expires_at is not None and wall_s() >= expires_at:
        state = "ended"
    return TokenRow(
        name=scope.name,
        id=",".join(map(token_id, scope.tokens)),
        scopes=list(scope.scopes),
        created_at=at,
        expires_at=expires_at,
        revoked_at=None if scope.is_active else at,
        state=state,
        is_fleet=True,
    )


def _name(body: Mapping[str, Any]) -> str:
    name = body.get("name")
    if not isinstance(name, str) or not NAME.fullmatch(name):
        raise UsageError(f"name: {name!r:.80} is not the name of an application")
    return name
