"""Renews this site's certificate, and answers renewal requests of others.

A new certificate is verified, then written to disk, then used: by the mesh listener and calls of
this process, by the gateway, and in the passport that members receive.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import Any, Protocol, assert_never

from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.core.findings import Audience, Finding, problem_if
from agent.daemon.trust.join_server import JoinServer
from agent.drivers.mesh.certificate_renewal_client import RenewalCalls
from agent.drivers.mesh.client import MeshClient
from agent.drivers.mesh.routes import JOIN_BODY_BYTES_MAX
from agent.drivers.mesh.server import MeshServer
from agent.drivers.network.http_client import url_host
from agent.drivers.network.http_proxy import Proxy
from agent.drivers.system import keystore
from agent.drivers.system.clock import monotonic_s, wall, wall_s
from agent.drivers.system.keystore import SiteKeys
from agent.foundation.errors import AtollError, Refused, Unreachable
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.foundation.link_limits import DIRECT_ROUND_TRIPS, link_limit_s
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.identity.certificates import RENEWAL_SHARE, Identity, issuer_end, issuer_removed, key_id, read_passport
from agent.logic.identity.claims import LIFE_S_MAX, Claims
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.identity.renewal_plan import (
    AskIssuer,
    CertifyMyself,
    ClockMoved,
    Granted,
    PlanEffect,
    PlanEvent,
    RenewalAddress,
    RenewalPlan,
    RenewalRefused,
    RenewalRequested,
    RoundEnded,
)
from agent.logic.identity.renewal_protocol import (
    REFERRALS_MAX,
    Referral,
    RenewalReply,
    RenewalRequest,
    check_renewal,
    check_renewed,
    renew,
    renew_myself,
    with_trust,
)
from agent.logic.identity.site_moves import moved, newest_claims
from agent.logic.identity.trust_log import TrustLog
from agent.logic.membership.member_addresses import callable_endpoints, is_hidden
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import Recertified, TrustFetched
from agent.wire.answers.status import Certificate
from agent.wire.documents.site_move import SiteMove
from agent.wire.membership_records import STATEMENTS, Endpoint, SiteRecord
from agent.wire.mesh_calls import Introduction
from agent.wire.messagepack_codec import pack, unpack

CLOCK_CHECK_S = 30.0
"""How often the plan gets the wall clock; also its longest sleep."""
NOW_TIMEOUT_S = 25.0
"""Shorter than the 30 s for which the command line waits."""
ASKED_TIMEOUT_S = 12.0
"""Shorter than the 15 s for which another site waits for an answer."""
ISSUER_WARNING_S = 90 * 86_400
"""The operator needs time, because the root key is kept offline."""

_log = logging.getLogger("atoll.renewal")


class CertificateUsers(Struct):
    """Everything in this process that uses the certificate."""

    client: MeshClient
    server: MeshServer
    joining: JoinServer
    feed: Callable[[Recertified | TrustFetched], None]
    tell_gateway: Callable[[], None]


class MoveHandler(Protocol):
    """Decides about renewals that change a site's name or place."""

    def wanted(self) -> SiteMove | None:
        """Return the move that this site is ready to make."""

    async def require_allowed(self, asker: Identity, move: SiteMove) -> None:
        """Raise ``Refused`` unless an admin has ordered the move, and its name is free."""

    async def prepare(self, after: Claims) -> None:
        """Store what must be on disk before a certificate with other claims is."""

    def finish(self, after: Claims) -> None:
        """Restart with the stored certificate."""


class CertificateRenewal:
    """Keeps one site's certificate valid."""

    def __init__(
        self,
        site: Site,
        keys: SiteKeys,
        trust: TrustLog,
        identities: KnownIdentities,
        book: Sequence[Introduction],
        rng: Random,
        spawn: Callable[[Coroutine[Any, Any, Any]], object],
        join_commands: str = "atoll join TOKEN",
        proxy: Proxy | None = None,
        retired: Callable[[], Collection[bytes]] = frozenset,
    ) -> None:
        """Start with the keys on disk.

        Args:
            site: has the members. Features may ask about them before ``start``.
            keys: this site's.
            trust: names issuers.
            identities: of the members.
            book: the peer book at start; it also has issuers whose passports have expired.
            rng: for delays and order.
            spawn: starts a task.
            join_commands: see ``RenewalPlan``.
            proxy: that of the settings.
            retired: returns the ids of the retired issuers.
        """
        self._join_commands, self._retired = join_commands, retired
        self.keys = keys
        self._trust, self._identities, self._rng, self._spawn = trust, identities, rng, spawn
        self._book = read_book(book, keys.root)
        self._calls = RenewalCalls(lambda: self.keys, lambda: trust.head, proxy)
        self._site = site
        self._users: CertificateUsers | None = None
        self._plan: RenewalPlan | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._waiting: list[asyncio.Future[str]] = []
        self.moving: MoveHandler | None = None
        self._has_moved = False
        self.renewed_by = ""
        """Who renewed it last since the start."""

    def start(self, users: CertificateUsers) -> None:
        """Start renewing."""
        self._users = users
        now = monotonic_s()
        self._plan = RenewalPlan(
            self.keys.identity,
            candidates=self._candidates,
            may_certify=self._may_certify,
            rng=self._rng,
            now=now,
            wall_offset_s=wall_s() - now,
            are_others_valid=self._are_others_valid,
            join_commands=self._join_commands,
            is_retired=self._is_out_of_service,
        )
        users.client.on_refusal = self._wake
        if problem := self._plan.problem(now):
            _log.warning("%s", problem)
        self._step(Woke())

    async def stop(self) -> None:
        """Stop renewing."""
        if self._users is not None:
            self._users.client.on_refusal = lambda: None
        if self._timer is not None:
            self._timer.cancel()
        for waiter in self._waiting:
            waiter.cancel()

    # --- the plan --------------------------------------------------------------------------------
    def _step(self, event: PlanEvent) -> None:
        assert self._plan is not None, "started"
        now = monotonic_s()
        for effect in self._plan.step(event, now):
            self._carry_out(effect)
        if self._timer is not None:
            self._timer.cancel()
        at = min(self._plan.wake_at(), now + CLOCK_CHECK_S)
        assert at != NEVER
        self._timer = asyncio.get_running_loop().call_at(max(at, now + 0.01), self._wake)

    def _wake(self) -> None:
        now = monotonic_s()
        self._step(ClockMoved(wall_s() - now))
        self._step(Woke())

    def _carry_out(self, effect: PlanEffect) -> None:
        match effect:
            case AskIssuer(candidate):
                self._spawn(self._ask(candidate))
            case CertifyMyself():
                self._spawn(self._certify_myself())
            case RoundEnded(error):
                if error:
                    _log.warning("the certificate was not renewed: %s", error)
                for waiter in self._waiting:
                    if not waiter.done():
                        waiter.set_result(error)
                self._waiting.clear()
            case _:
                assert_never(effect)

    async def _ask(self, candidate: RenewalAddress) -> None:
        try:
            move = self._wanted_move()
            reply = await self._calls.ask(candidate.endpoint, move)
            if reply.trust_entries and self._users is not None:
                self._users.feed(TrustFetched(reply.trust_entries))
            if not reply.chain:
                named = [RenewalAddress(referral.endpoint, referral.site, is_issuer=True) for referral in reply.issuers]
                said = f"no issuer; it names {len(named)}" if named else "no issuer, knows of none"
                self._step(RenewalRefused(candidate, said, tuple(named)))
                return
            await self._take(reply.chain, move)
        except AtollError as error:
            self._step(RenewalRefused(candidate, str(error)))
        else:
            where = f"{candidate.endpoint.host}:{candidate.endpoint.mesh_port}"
            self._granted(self._named(candidate.site) or where)

    async def _certify_myself(self) -> None:
        try:
            assert self.keys.issuer is not None, "asked before"
            own, move = self.keys.identity, self._wanted_move()
            wanted = replace(own, claims=await self._claims_for(own, move))
            await self._take(renew_myself(self.keys.issuer, wanted, wall()), move)
        except AtollError as error:
            self._step(RenewalRefused(None, str(error)))
        else:
            self._granted("this site itself")

    def _wanted_move(self) -> SiteMove | None:
        """A renewal that is due comes first, so that a refused move cannot let the certificate expire."""
        own = self.keys.identity
        is_due = wall() >= own.renew_at() or self._is_out_of_service(own.issuer)
        return None if self.moving is None or is_due else self.moving.wanted()

    async def _claims_for(self, asker: Identity, move: SiteMove | None) -> Claims:
        claims = newest_claims(asker.claims, self._identities.known(asker.site))
        if move is None or self.moving is None or claims != asker.claims:
            return claims
        await self.moving.require_allowed(asker, move)
        return moved(claims, move)

    async def _take(self, chain: tuple[bytes, ...], move: SiteMove | None) -> None:
        """Verify the new certificate, write it to disk, then use it."""
        assert self._users is not None, "started"
        renewed = check_renewed(self.keys.identity, chain, self._trust, wall())
        # That issuer has not heard of its retirement, or this site has not heard that it was undone. A site whose
        # certificate has expired cannot hear of it, so a renewal that is due takes any issuer.
        if renewed.issuer in self._retired() and wall() < self.keys.identity.renew_at():
            raise Refused("that issuer is retired")
        if self._has_moved:
            raise Refused("this site is restarting with a new certificate")
        own = self.keys.identity
        # An older issuer drops the claims that it does not know. That is still better than no certificate.
        is_urgent = (own.not_after - wall()).total_seconds() < (own.claims.life_s or LIFE_S_MAX) * RENEWAL_SHARE
        if renewed.claims.moves < (own.claims.moves if move is None else move.number) and not is_urgent:
            raise Refused("that issuer is too old to certify a renamed or moved site", mend="upgrade it")
        if renewed.claims != own.claims and self.moving is not None:
            await self.moving.prepare(renewed.claims)
            await asyncio.to_thread(keystore.store_chain, self.keys, chain)
            self._has_moved = True
            self.moving.finish(renewed.claims)
            return
        self.keys = keys = await asyncio.to_thread(keystore.store_chain, self.keys, chain)
        users = self._users
        users.joining.recertified(keys)
        users.client.recertified(keys)
        for where in self._refusing(own.issuer):
            del users.client.refusals[where]
        users.server.recertified(keys, users.joining.issuer_proof)
        users.feed(Recertified(keys.identity, keys.passport))
        users.tell_gateway()

    def _granted(self, by: str) -> None:
        self.renewed_by = by
        _log.info("certificate renewed by %s, good until %s", by, self.keys.identity.not_after)
        self._step(Granted(self.keys.identity))

    def _is_out_of_service(self, issuer: bytes) -> bool:
        """Whether the issuer is retired or removed. A site with an old backup's trust log learns it from refusals."""
        return issuer in self._retired() or issuer in self._trust.revoked() or bool(self._refusing(issuer))

    def _refusing(self, issuer: bytes) -> list[str]:
        """Addresses of the members that refuse this site because ``issuer`` was removed."""
        assert self._users is not None, "started"
        return [where for where, said in self._users.client.refusals.items() if issuer_removed(issuer) in said]

    def _may_certify(self) -> bool:
        issuer = self.keys.issuer
        return (
            issuer is not None
            and key_id(issuer.private_key.public_key()) in self._trust.issuers().keys() - self._retired()
            and issuer_end(issuer.certificate, self.keys.root) > wall()
        )

    def _are_others_valid(self) -> bool:
        """Whether most members' certificates are valid by this site's clock."""
        now = wall()
        known = [self._identities.get(site) for site in self._site.swim.members()]
        holds = [identity.not_before <= now <= identity.not_after for identity in known if identity is not None]
        return 2 * sum(holds) > len(holds)

    # --- candidates ------------------------------------------------------------------------------
    def _candidates(self) -> list[RenewalAddress]:
        """Addresses of members, the peer book and discovery, each once, with the most that is known of it."""
        holders = self._holders()
        members = self._site.swim.members()
        records = {identity.site: record for identity, record in self._book}
        records |= {site: member.record for site, member in members.items()}
        known: list[tuple[Endpoint, SiteId | None]] = [
            (endpoint, site) for site, record in records.items() for endpoint in callable_endpoints(record)
        ]
        # The peer book's addresses are among those above, unless they are of no use.
        hints = self._site.discovery.hints
        known += [(hint.endpoint, hint.site) for hint in hints if hint.mechanisms != {"book"}]
        found: dict[tuple[str, int], RenewalAddress] = {}
        refusing = self._refusing(self.keys.identity.issuer)
        for endpoint, site in known:
            is_alive = site is not None and site in members and members[site].state == "alive"
            if site != self._site.me:
                candidate = RenewalAddress(endpoint, site, site in holders, is_alive)
                # It is asked first, because it knows today's issuers.
                if f"{url_host(endpoint.host)}:{endpoint.mesh_port}" in refusing:
                    candidate = RenewalAddress(endpoint, None, is_issuer=True, is_alive=True)
                found.setdefault((endpoint.host, endpoint.mesh_port), candidate)
        return list(found.values())

    def _holders(self) -> frozenset[bytes]:
        """Sites with an issuer key, by the trust log, unless it is retired."""
        retired = self._retired()
        return frozenset(
            holder.site for key, holder in self._trust.holders().items() if holder.site and key not in retired
        )

    def _named(self, site: SiteId | None) -> str:
        if site is None:
            return ""
        identity = self._identities.get(site)
        return identity.claims.name if identity is not None else short(site)

    # --- answering -------------------------------------------------------------------------------
    async def answer(self, body: bytes) -> bytes:
        """Reply to a packed ``RenewalRequest`` with a certificate or with the addresses of issuers.

        Raises:
            Malformed: not a request.
            Refused: the certificate may not be renewed; says why.
        """
        request = unpack(RenewalRequest, body, JOIN_BODY_BYTES_MAX)
        me, issuer = self.keys.site, self.keys.issuer
        asker = check_renewal(me, request, self._trust, wall(), self._known_certificates())
        self._identities.learn_retired(asker)
        self._identities.require_current(asker)
        if issuer is None or not self._may_certify():
            referred = RenewalReply((), tuple(self._referrals()))
            return pack(with_trust(referred, request, self._trust))
        reply = renew(issuer, me, request, self._trust, wall(), await self._claims_for(asker, request.move), [asker])
        _log.info("certificate of %s (%s) renewed", asker.claims.name, short(asker.site))
        return pack(with_trust(reply, request, self._trust))

    def _known_certificates(self) -> Iterator[Identity]:
        yield from self._identities.identities()
        yield from (identity for identity, _ in self._book)  # it also has those that had expired at the start

    def _referrals(self) -> list[Referral]:
        issuers = [candidate for candidate in self._candidates() if candidate.is_issuer and candidate.site is not None]
        # Every issuer's best address comes before the second best of any.
        ranks = {issuer: sum(other.site == issuer.site for other in issuers[:at]) for at, issuer in enumerate(issuers)}
        issuers.sort(key=lambda issuer: (not issuer.is_alive, ranks[issuer]))
        return [Referral(issuer.site, issuer.endpoint) for issuer in issuers[:REFERRALS_MAX] if issuer.site is not None]

    # --- for the operator ------------------------------------------------------------------------
    async def renew_for_admin(self, _: Mapping[str, Any], by: str) -> Certificate:
        """Answer the question ``renew``, as ``POST /1/renew`` does."""
        _log.info("a renewal of the certificate is requested by %s", by)
        return await self.renew(ASKED_TIMEOUT_S)

    async def renew(self, timeout_s: float | None = None) -> Certificate:
        """Try every candidate once, now.

        Raises:
            Unreachable: nobody renewed it; names each site with its reason.
            Refused: it expired too long ago, so a new token is needed.
        """
        waiter: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        self._step(RenewalRequested())
        link_s = self._site.swim.record.link_ms / 1000
        try:
            async with asyncio.timeout(link_limit_s(timeout_s or NOW_TIMEOUT_S, link_s, DIRECT_ROUND_TRIPS)):
                error = await waiter
        except TimeoutError:
            error = "some sites have not responded yet"
        if error and self._plan is not None and self._plan.needs_token(monotonic_s()):
            raise Refused("this site needs a new token", why=f"{self.problem()}\n{error}")
        if error:
            raise Unreachable(
                "the certificate was not renewed",
                why=error,
                mend="start an issuer, or the network to it; the site goes on trying by itself",
            )
        return self.summary()

    def summary(self) -> Certificate:
        """For ``atoll status``."""
        identity, plan = self.keys.identity, self._plan
        return Certificate(
            expires_at=identity.not_after.timestamp(),
            begins_at=identity.not_before.timestamp(),
            renew_at=plan.due_at if plan is not None else identity.renew_at().timestamp(),
            renewed_by=self.renewed_by,
            problem=self.problem(),
        )

    def problem(self) -> str:
        """What is wrong with the certificate; empty if nothing."""
        if self._plan is None:
            return ""
        now = monotonic_s()
        self._plan.step(ClockMoved(wall_s() - now), now)  # the clock may just have been set
        return self._plan.problem(now)

    def away(self) -> list[tuple[Identity, Endpoint]]:
        """Sites of the peer book that are not members because their certificates have expired."""
        members = self._site.swim.members()
        now = wall()
        return [
            (identity, record.endpoint)
            for identity, record in self._book
            if identity.site not in members and identity.not_after < now and not self._identities.is_gone(identity.site)
        ]

    def checks(self) -> Iterator[Finding]:
        """Whether the certificate keeps this site out of the mesh."""
        problem, remedy = (
            self.problem(),
            "set the clock, or start an issuer (atoll members); atoll renew tries immediately",
        )
        if self._plan is not None and self._plan.needs_token(monotonic_s()):
            remedy = f"with a new token: {self._join_commands}"
        good = f"certificate good until {self.keys.identity.not_after:%Y-%m-%d %H:%M} UTC"
        yield Finding("renewal", problem_if(problem), problem or good, remedy)
        if self._users is not None and (refusals := self._users.client.refusals):
            where, said = next(reversed(refusals.items()))
            # They are not counted, because a member may have refused at several of its addresses.
            evidence = f"members refuse this site; {where} says: {said}"
            yield Finding("refusals", "problem", evidence, readers=Audience.STATUS)

    def issuer_checks(self) -> Iterator[Finding]:
        """Whether sites can go on joining and renewing their certificates."""
        for key, issuer in self._trust.holders().items():
            if key in self._retired() and self._identities.is_gone(SiteId(issuer.site)):
                evidence = f"the issuer key {short(key)} of a lost machine can still certify sites"
                remedy = f"atoll issuer remove {short(key)}; it names the sites that still depend on that key"
                yield Finding("lost-issuer", "advice", evidence, remedy, "cluster", title=f"lost issuer {short(key)}")
                continue
            end = issuer_end(issuer.certificate, self.keys.root)
            left_s = (end - wall()).total_seconds()
            name = self._named(SiteId(issuer.site)) if issuer.site else short(SiteId(key))
            severity, evidence = problem_if(left_s <= ISSUER_WARNING_S), f"its certificate ends {end:%Y-%m-%d}"
            remedy = "certify an issuer key again with the root key (atoll issuer add)"
            yield Finding("issuer", severity, evidence, remedy, "cluster", title=f"issuer {name}")
        if self._are_issuers_hidden():
            evidence = (
                "no issuer can be called, so sites in other networks can neither join nor renew their certificates"
            )
            remedy = "make a site that others can call an issuer: atoll issuer add NAME"
            yield Finding("issuers", "problem", evidence, remedy)

    def _are_issuers_hidden(self) -> bool:
        """Renewal uses no relay, because it must work without a valid certificate."""
        records = {site: member.record for site, member in self._site.swim.members().items()}
        records[self._site.me] = self._site.swim.record
        issuers = [records.get(SiteId(site)) for site in self._holders()]
        return bool(issuers) and all(record is not None and is_hidden(record) for record in issuers)

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def renew_now(_: web.Request) -> web.Response:
            return answer(await self.renew())

        return [web.post("/1/renew", renew_now)]


def read_book(book: Sequence[Introduction], root: bytes) -> tuple[tuple[Identity, SiteRecord], ...]:
    """Identities and records of former members; their passports may have expired."""
    found: list[tuple[Identity, SiteRecord]] = []
    for introduction in book:
        try:
            record = STATEMENTS.unpack(introduction.record.body)
            identity = read_passport(introduction.passport, root)
        except AtollError:
            continue
        if isinstance(record, SiteRecord) and record.site == identity.site:
            found.append((identity, record))
    return tuple(found)
