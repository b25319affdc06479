"""Admits new sites: creates join tokens and accepts each of them once.

The token is marked as spent on disk before the certificate is sent. After a crash in between, only
the same site can ask again.

A site that joins under the name of existing identities replaces them; its certificate says so
(``agent.logic.identity.replaced_identities``).
"""

import asyncio
import logging
import os
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeVar

from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.roles import LoginRoute
from agent.daemon.core.remote_admin import require_key_to_replace
from agent.daemon.core.store_queries import read_rows
from agent.drivers.database.store import Store
from agent.drivers.system.clock import wall
from agent.drivers.system.keystore import SiteKeys, has_stored_passphrase
from agent.foundation.database_write_requests import Delete, Put
from agent.foundation.errors import AtollError, Refused, UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.logic.identity.certificates import Identity, IssuerKey, key_id, read_passport
from agent.logic.identity.claims import LIFE_S_MAX, REPLACES_MAX, Claims, check_place
from agent.logic.identity.join_tokens import (
    IssuerProof,
    JoinReply,
    JoinRequest,
    KeyToCertify,
    TokenRow,
    certify,
    create_token,
    joiner_of,
    redeem,
)
from agent.logic.identity.jurisdiction_parsing import parse_jurisdiction, zones_of
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.identity.replaced_identities import predecessors
from agent.logic.identity.site_moves import alias_in_use, with_former_names
from agent.logic.identity.trust_log import TrustLog
from agent.logic.site.site import Site
from agent.wire.answers.trust import CreatedToken, CreatedTokens
from agent.wire.documents.site_move import SiteMove
from agent.wire.membership_records import InboundBlock, SiteRecord
from agent.wire.mesh_calls import Introduction
from agent.wire.messagepack_codec import pack, unpack

TOKENS_MAX = 1000
"""Open tokens of one issuer; enough to install a thousand sites in one hour."""
REQUEST_BYTES_MAX = 4096
NAMED_MAX = 3
"""Issuers that a message suggests."""
TOKEN_TTL_S = (60.0, 604_800.0)

Created = TypeVar("Created", CreatedToken, CreatedTokens)

_log = logging.getLogger("atoll.joining")


class TokenRequest(Struct):
    """What a join token grants; every field but ``ttl_s`` ends up in the new site's certificate."""

    name: str
    region: str
    tier: str
    jurisdiction: str
    roles: tuple[str, ...]
    ttl_s: float
    """Seconds from now, 60 to 604,800."""
    life_s: int = 0
    """How long the site's certificates live, seconds, at most 14 days; 0: 14 days."""
    is_for_recovery: bool = False
    is_for_new_site: bool = False
    """See ``TokenRow``."""


class JoinServer:
    """Creates and redeems tokens at an issuer; refuses at every other site."""

    def __init__(
        self,
        keys: SiteKeys,
        trust: TrustLog,
        identities: KnownIdentities,
        store: Store,
        seeds: tuple[tuple[str, int], ...],
        book: Sequence[Introduction] = (),
        records: Callable[[], Mapping[SiteId, SiteRecord]] = dict,
        retired: Callable[[], Collection[bytes]] = frozenset,
        moves: Callable[[], Sequence[SiteMove]] = tuple,
    ) -> None:
        """Serve joining sites.

        Args:
            keys: of this site.
            trust: who is revoked, and the allowed jurisdictions.
            identities: known sites, by name.
            store: has the table ``tokens``.
            seeds: where others reach this site (host, port); none if it listens nowhere.
            book: the peer book at start; its passports may have expired.
            records: returns those of this site and the living members.
            retired: returns the ids of the retired issuers.
            moves: returns those of the catalog.
        """
        self._records, self._retired, self._moves = records, retired, moves
        self._keys, self._trust, self._store, self.seeds = keys, trust, store, seeds
        self._identities, self._book = identities, _identities(book, keys.root)
        self._lock = asyncio.Lock()

    @property
    def issuer_proof(self) -> bytes:
        """The packed ``IssuerProof`` that a joining site gets first."""
        return pack(IssuerProof(self._keys.chain, self._keys.root))

    def recertified(self, keys: SiteKeys) -> None:
        """Use this site's renewed certificate."""
        self._keys = keys

    async def create_token(self, request: TokenRequest) -> str:
        """Create a token and return its text; its row is on disk by then.

        Raises:
            Refused: this site is not an issuer, listens nowhere, has ``TOKENS_MAX`` open tokens,
                or has that name itself.
            UsageError: the claims are invalid, or there is no such jurisdiction.
        """
        return (await self.create_tokens([request]))[0]

    async def create_tokens(self, requests: Sequence[TokenRequest]) -> list[str]:
        """As ``create_token``, for several: all or none."""
        self._require_issuer()
        if not self.seeds:
            raise Refused(
                "nobody could use a token of this site",
                why="a new site must call the token's issuer, and this one has [network] inbound = false",
                mend=self._other_issuers(),
            )
        self._require_no_alias({request.name for request in requests})
        made = [self._token(request) for request in requests]
        named = defaultdict[str, list[SiteId]](list)
        for identity in self.known_sites():
            named[identity.claims.name].append(identity.site)
        async with self._lock:
            await self._forget_expired(len(made))
            for name in {request.name for request in requests if request.is_for_new_site}:
                named[name] = [*await self._find_owners(name)]
            await self._save(*(replace(row, replaces=tuple(named[row.name][:REPLACES_MAX])) for _, row in made))
        return [text for text, _ in made]

    def _token(self, request: TokenRequest) -> tuple[str, TokenRow]:
        if request.name == self._keys.identity.claims.name:
            raise Refused(
                f"the name {request.name} is this site's own",
                why="whoever joins under a known name takes the place of the site that has it",
                mend="choose another name; or make the token at another issuer",
            )
        zones = zones_of(self._trust.jurisdictions, self._trust.groups)
        text, row = create_token(
            cluster=self._keys.cluster,
            issuer=self._keys.site,
            name=request.name,
            region=request.region,
            tier=request.tier,
            jurisdiction=parse_jurisdiction(request.jurisdiction, zones),
            roles=request.roles,
            seeds=self.seeds,
            entropy=os.urandom,
            now=wall(),
            ttl_s=request.ttl_s,
            vocabulary=self._trust.jurisdictions,
            life_s=request.life_s,
        )
        return text, replace(row, is_for_recovery=request.is_for_recovery, is_for_new_site=request.is_for_new_site)

    async def join(self, body: bytes) -> bytes:
        """The packed reply to a packed request.

        Raises:
            Malformed: not a request.
            Refused: this site is not an issuer, or the token does not allow it; says why.
        """
        request = unpack(JoinRequest, body, REQUEST_BYTES_MAX)
        self._require_issuer()
        async with self._lock:
            row = await self._load(request.token_id)
            refused = self._trust.revoked() | self._identities.retired()
            changed, outcome = redeem(row, request, wall(), refused)
            if row is not None and not isinstance(outcome, Refused):
                self._require_no_new_owner(row, joiner_of(request))
                self._require_no_later_revocation(row)
                if row.is_for_new_site:
                    await self._require_unused_name(row, joiner_of(request))
            if changed is not None and changed != row:
                await self._save(changed)
        if isinstance(outcome, Refused):
            raise outcome
        return pack(self.credentials(request, outcome))

    def _require_no_new_owner(self, row: TokenRow, joiner: SiteId) -> None:
        """Another issuer, which knows nothing of this token, may have given its name to a running site."""
        for identity in self.known_sites():
            if (
                identity.claims.name == row.name
                and identity.claims.moves
                and identity.site not in (*row.replaces, joiner)
            ):
                raise Refused(
                    f"the name {row.name} is taken",
                    why=f"site {short(identity.site)} got it after this token was created",
                    mend="create a token for another name; or a new one for this name, to replace that site",
                )

    async def _require_unused_name(self, row: TokenRow, joiner: SiteId) -> None:
        """Several tokens may be open for one name, and a site that was lost may have come back."""
        running = self._records()
        for site in await self._find_owners(row.name):
            if site != joiner and (site in running or site not in row.replaces):
                raise Refused(
                    f"the name {row.name} is taken",
                    why=f"site {short(site)} has it, and this machine would replace that site",
                    mend="run `atoll site add` with another name, and join with its token",
                )

    async def _find_owners(self, name: str) -> set[SiteId]:
        """Return the sites of this name, also those that were admitted here and have not been heard yet."""
        admitted = {SiteId(row.spent_by) for row in await self._load_all() if row.name == name and row.spent_by}
        unheard = admitted - {identity.site for identity in self._known()}
        known = {identity.site for identity in self.known_sites() if identity.claims.name == name}
        return known | (unheard - self._trust.revoked() - self._identities.retired())

    def _require_no_later_revocation(self, row: TokenRow) -> None:
        """Whoever has the revoked machine may have the token too."""
        if row.is_for_recovery and row.state == "open" and not self._trust.revoked().isdisjoint(row.replaces):
            raise Refused(
                f"{row.name} was revoked after this token was created",
                mend=f"if it is to come back, create another: atoll token create --name {row.name} --recover",
            )

    def credentials(self, request: KeyToCertify, claims: Claims, unseen: Sequence[SiteId] = ()) -> JoinReply:
        """Certify a new site's key. It replaces all known sites of its name, and those in ``unseen``.

        Raises:
            Refused: this site is not an issuer, or its own certificate has expired.
        """
        issuer, site = self._require_issuer(), joiner_of(request)
        self._require_no_alias({claims.name})
        own = self._identities.known(site)
        if own is not None and own.claims.moves and own.claims.jurisdiction != claims.jurisdiction:
            raise Refused(f"this site has moved to {own.claims.jurisdiction}", mend="use a token for that jurisdiction")
        claims = with_former_names(claims, self.known_sites(), self._moves())
        unseen = [site_id for site_id in unseen if not self.has_other_name(site_id, claims.name)]
        former = (*predecessors(claims.name, self._known(), site), *unseen)
        replaces = tuple(site_id for site_id in dict.fromkeys(former) if site_id != site)[:REPLACES_MAX]
        chain = certify(issuer, request, replace(claims, replaces=replaces), wall())
        _log.info("%s (%s) joins%s", claims.name, short(site), _replacing_text(replaces))
        return JoinReply(chain, self._keys.root, self.seeds, self._trust.entries())

    def sites_named(self, name: str) -> set[SiteId]:
        """The sites that have this name, also those whose certificates have expired."""
        named = (identity for identity in self._known() if name in identity.claims.names)
        return {identity.site for identity in named if not self._identities.is_gone(identity.site)}

    def _known(self) -> tuple[Identity, ...]:
        # The peer book is as it was at the start, and a site may have been renamed since.
        book = (self._identities.known(identity.site) or identity for identity in self._book)
        return tuple({identity.site: identity for identity in (*self._identities.identities(), *book)}.values())

    def known_sites(self) -> list[Identity]:
        """This site and all others that may return, also those whose certificates have expired."""
        skipped = self._trust.revoked() | self._identities.retired() | {self._keys.site}
        return [self._keys.identity, *(identity for identity in self._known() if identity.site not in skipped)]

    def has_other_name(self, site: SiteId, name: str) -> bool:
        """Whether a site that was admitted as ``name`` has been renamed."""
        known = self._identities.known(site)
        return known is not None and known.claims.moves > 0 and known.claims.name != name

    def _require_no_alias(self, names: Collection[str]) -> None:
        for identity in self.known_sites():
            for name in identity.claims.aliases:
                if name in names:
                    raise Refused(f"the name {name} is taken", why=alias_in_use(name, identity.claims))

    async def has_open_token(self, name: str) -> bool:
        """Whether a machine could still join under this name with a token of this site."""
        rows = await read_rows(self._store, "SELECT row FROM tokens WHERE expires_at > ?", wall().timestamp())
        tokens = (unpack(TokenRow, row["row"]) for row in rows)
        return any(token.name == name and token.state == "open" for token in tokens)

    def warning(self) -> str:
        """Why a token of this site may be of no use; empty if nothing is known against it."""
        own = self._records().get(self._keys.site)
        if own is None or not own.closed & InboundBlock.MESH:
            return ""
        return (
            "other sites cannot call this one, so the token works only within its own network;"
            f" for a site elsewhere, {self._other_issuers()}"
        )

    def _other_issuers(self) -> str:
        holders = {holder.site for key, holder in self._trust.holders().items() if key not in self._retired()}
        names = {
            site: identity.claims.name
            for site, record in self._records().items()
            if site != self._keys.site
            and not record.closed & ~InboundBlock.DATA  # a join needs only the mesh port
            and (identity := self._identities.get(site))
        }
        if issuers := sorted(name for site, name in names.items() if site in holders):
            return f"create the token at {' or '.join(issuers[:NAMED_MAX])}"
        if names:
            return (
                f"make a site that can be called an issuer (atoll issuer add {min(names.values())}), "
                "and create the token there"
            )
        return (
            "bring a lost hub back with atoll recover --root-key FILE --name NAME on its new machine; or "
            "let this site be called: [network] inbound = true, an open or forwarded mesh port, and [listen] announce"
        )

    @property
    def is_issuer(self) -> bool:
        """Whether this site may admit others."""
        issuer = self._keys.issuer
        working = self._trust.issuers().keys() - self._retired()
        return issuer is not None and key_id(issuer.private_key.public_key()) in working

    def _require_issuer(self) -> IssuerKey:
        if self._keys.issuer is None:
            raise Refused(
                "this site does not admit others",
                why="it holds no issuer key",
                mend="run the command on an issuer: the site where atoll init was run",
            )
        if has_stored_passphrase(self._keys.directory):
            raise Refused(
                "the local site of `atoll serve` admits no others",
                why="its root key has no passphrase of yours yet",
                mend="run `atoll site add NAME`, which asks for one and opens the site to the network",
            )
        if key_id(self._keys.issuer.private_key.public_key()) in self._retired():
            raise Refused(
                "this site does not admit others any more",
                why="an admin has retired it as an issuer",
                mend=self._other_issuers(),
            )
        if not self.is_issuer:
            raise Refused(
                "this site does not admit others any more",
                why="the root has removed its issuer key",
                mend="run the command on another issuer (atoll trust), or make this one an issuer"
                " again: atoll issuer add",
            )
        return self._keys.issuer

    async def _load(self, token_id: bytes) -> TokenRow | None:
        rows = await read_rows(self._store, "SELECT row FROM tokens WHERE id = ?", token_id)
        return unpack(TokenRow, rows[0]["row"]) if rows else None

    async def _load_all(self) -> list[TokenRow]:
        return [unpack(TokenRow, row["row"]) for row in await read_rows(self._store, "SELECT row FROM tokens")]

    async def _save(self, *rows: TokenRow) -> None:
        await self._store.commit(
            [Put("tokens", {"id": row.token_id, "row": pack(row), "expires_at": row.expires_at}) for row in rows]
        )

    async def _forget_expired(self, wanted: int) -> None:
        """Delete tokens a day after they expire; until then their use is refused with the true reason."""
        before = wall().timestamp() - 86_400
        rows = await read_rows(self._store, "SELECT id, expires_at FROM tokens")
        old = [Delete("tokens", (row["id"],)) for row in rows if row["expires_at"] < before]
        if (kept := len(rows) - len(old)) + wanted > TOKENS_MAX:
            raise Refused(
                f"{kept} tokens are open",
                why=f"an issuer keeps at most {TOKENS_MAX}, each until a day after it has expired",
                mend="wait until some have expired, or use an enrolment key (atoll enrol key create)",
            )
        await self._store.commit(old)

    async def token_for_admin(self, arguments: Mapping[str, Any], by: str) -> CreatedToken:
        """Answer the question ``token``, as ``POST /1/tokens`` does."""
        wanted = _token_request(arguments)
        if self.sites_named(wanted.name):
            require_key_to_replace()
        token = await self.create_token(wanted)
        _log.info("a join token for %s was created by %s", wanted.name, by)
        return _with_warning(CreatedToken(token=token), self.warning())

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def create(request: web.Request) -> web.Response:
            token = await self.create_token(_token_request(await read_object(request)))
            return answer(_with_warning(CreatedToken(token=token), self.warning()))

        async def create_many(request: web.Request) -> web.Response:
            sites = (await read_object(request, ("sites",))).get("sites")
            if not isinstance(sites, list) or not all(isinstance(site, dict) for site in sites):
                raise UsageError("sites: expected a list of objects")
            if len(sites) > TOKENS_MAX:
                raise UsageError(f"{len(sites)} sites", why=f"an issuer keeps {TOKENS_MAX} tokens")
            tokens = await self.create_tokens([_token_request(site) for site in sites])
            return answer(_with_warning(CreatedTokens(tokens=tokens), self.warning()))

        return [
            LoginRoute("admin", web.post("/1/tokens", create)),
            LoginRoute("admin", web.post("/1/tokens/many", create_many)),
        ]


def _with_warning(created: Created, warning: str) -> Created:
    if warning:
        created.warning = warning
    return created


def living_records(site: Site) -> dict[SiteId, SiteRecord]:
    """The records of a site and of the members that it holds alive."""
    members = site.swim.members().values()
    return {member.site: member.record for member in members if member.state == "alive"} | {site.me: site.swim.record}


def _token_request(body: Mapping[str, Any]) -> TokenRequest:
    known = ("name", "region", "tier", "jurisdiction", "roles", "ttl_s", "life_s", "is_for_recovery", "is_for_new_site")
    if unknown := [key for key in body if key not in known]:
        raise UsageError(f"unknown key {unknown[0]!r}", why="known: " + ", ".join(known))
    for key in ("name", "region", "tier", "jurisdiction"):
        if not isinstance(body.get(key), str):
            raise UsageError(f"{key}: expected text, not {body.get(key)!r}")
    roles = body.get("roles", [])
    if not isinstance(roles, list) or not all(isinstance(role, str) for role in roles):
        raise UsageError(f"roles: {roles!r} is not a list of names")
    roles = tuple(dict.fromkeys(roles))
    check_place(body["name"], body["region"], body["tier"], body["jurisdiction"], roles)
    ttl_s = body.get("ttl_s", 3600.0)
    low, high = TOKEN_TTL_S
    if type(ttl_s) not in (int, float) or not low <= ttl_s <= high:
        raise UsageError(
            f"a join token cannot be valid for {ttl_s!r:.40} seconds",
            why=f"{low / 60:g} minute is the least and {high / 86_400:g} days are the most",
        )
    life_s = body.get("life_s", 0)
    if type(life_s) is not int or not 0 <= life_s <= LIFE_S_MAX:
        raise UsageError(
            f"a site's certificates cannot live for {life_s!r:.40} seconds",
            why=f"{LIFE_S_MAX / 86_400:g} days are the most",
        )
    return TokenRequest(
        name=body["name"],
        region=body["region"],
        tier=body["tier"],
        jurisdiction=body["jurisdiction"],
        roles=roles,
        ttl_s=float(ttl_s),
        life_s=life_s,
        is_for_recovery=body.get("is_for_recovery") is True,
        is_for_new_site=body.get("is_for_new_site") is True,
    )


def _identities(book: Sequence[Introduction], root: bytes) -> tuple[Identity, ...]:
    found = []
    for introduction in book:
        try:
            found.append(read_passport(introduction.passport, root))
        except AtollError:
            continue
    return tuple(found)


def _replacing_text(replaces: Sequence[bytes]) -> str:
    return f" in the place of {', '.join(site_id.hex()[:8] for site_id in replaces)}" if replaces else ""
