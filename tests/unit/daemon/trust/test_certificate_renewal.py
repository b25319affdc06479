"""Certificate renewal at a running site: whom it asks, what it answers, and what the status says."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from agent.daemon.health.status import reasons_of
from agent.daemon.trust.certificate_renewal import CertificateRenewal, CertificateUsers
from agent.drivers.system import keystore
from agent.drivers.system.keystore import SiteKeys
from agent.foundation.errors import Malformed, Refused, Unreachable
from agent.logic.identity.certificates import issue_site, read_passport
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.identity.renewal_protocol import RenewalReply, make_renewal
from agent.logic.identity.trust_log import TrustLog
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import Recertified
from agent.wire.membership_records import (
    STATEMENTS,
    Address,
    CertificateChain,
    Endpoint,
    InboundBlock,
    Signed,
    SiteRecord,
)
from agent.wire.mesh_calls import Introduction
from agent.wire.messagepack_codec import pack, unpack
from tests.unit.drivers import cluster_of_site_keys
from tests.unit.drivers.cluster_of_site_keys import founded

HUB_AT = Endpoint("10.0.0.1", 7411, 7412)
joined = partial(cluster_of_site_keys.joined, ago=timedelta(minutes=30))


def introduction(keys: SiteKeys, where: Endpoint, **more: Any) -> Introduction:
    record = SiteRecord(keys.site, 1, 0, 1, "alive", where, 0.0, 1.0, (), bytes(8), **more)
    body = STATEMENTS.pack(record)
    return Introduction(keys.passport, Signed(body, keys.site_private.sign(body)))


@dataclass
class World:
    """One site's renewing, with everything around it noted down."""

    renewing: CertificateRenewal
    identities: KnownIdentities
    site: SimpleNamespace
    shown: list[str] = field(default_factory=list)
    asked: list[Endpoint] = field(default_factory=list)
    reply: Callable[[Endpoint], RenewalReply] | None = None

    async def ask(self, endpoint: Endpoint, _move=None) -> RenewalReply:
        self.asked.append(endpoint)
        if self.reply is None:
            raise Unreachable("it does not respond", why="connection refused")
        return self.reply(endpoint)

    def start(self, monkeypatch: pytest.MonkeyPatch, hints: tuple[Endpoint, ...] = ()) -> None:
        monkeypatch.setattr(self.renewing._calls, "ask", self.ask)
        self.site.discovery.hints = [SimpleNamespace(endpoint=e, site=None, mechanisms={"seed"}) for e in hints]

        def noted(what: str) -> Callable[..., None]:
            return lambda *_: self.shown.append(what)

        client = SimpleNamespace(recertified=noted("client"), refusals={})
        joining = SimpleNamespace(recertified=noted("joining"), issuer_proof=b"")
        server = SimpleNamespace(recertified=noted("server"))

        def feed(event: Recertified) -> None:
            self.shown.append(f"site until {event.identity.not_after:%Y}")

        shown = CertificateUsers(client, server, joining, feed, noted("gateway"))  # type: ignore[arg-type]
        self.renewing.start(shown)


def world(keys: SiteKeys, book: tuple[Introduction, ...] = ()) -> World:
    trust = TrustLog(keys.cluster)
    for entry in keys.trust:
        trust.append(entry)
    identities, tasks = KnownIdentities(keys.root, trust), set[asyncio.Task[Any]]()

    def spawn(work: Coroutine[Any, Any, Any]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    site = SimpleNamespace(
        me=keys.site,
        swim=SimpleNamespace(members=dict, record=SimpleNamespace(closed=0, link_ms=0)),
        discovery=SimpleNamespace(hints=[]),
    )
    renewing = CertificateRenewal(cast("Site", site), keys, trust, identities, book, Random(1), spawn)
    return World(renewing, identities, site)


async def test_an_issuer_renews_its_own_ended_certificate_and_shows_it_everywhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub = founded(tmp_path / "hub")
    assert hub.issuer is not None
    claims = replace(hub.identity.claims, life_s=60)
    past = datetime.now(UTC) - timedelta(minutes=30)
    leaf = issue_site(hub.issuer, hub.identity.public_key, claims, past)
    ended = keystore.store_chain(hub, (leaf, hub.issuer.certificate))
    one = world(ended)
    assert one.renewing.problem() == ""  # it has not started
    one.start(monkeypatch)
    assert "certificate ended" in one.renewing.problem()
    answer = await one.renewing.renew()
    assert answer["renewed_by"] == "this site itself"
    assert answer["problem"] == ""
    assert one.asked == []
    assert one.shown[:3] == ["joining", "client", "server"]
    assert set(one.shown[3:]) == {f"site until {datetime.now(UTC):%Y}", "gateway"}
    assert keystore.load(hub.directory).identity == one.renewing.keys.identity
    await one.renewing.stop()


async def test_a_site_with_an_ended_certificate_asks_the_issuer_of_its_peer_book(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub = founded(tmp_path / "hub")
    edge = joined(hub, tmp_path / "edge", life_s=60)
    issuer, one = world(hub), world(edge, (introduction(hub, HUB_AT),))
    other = Endpoint("10.0.0.9", 7411, 7412)

    request = make_renewal(hub.site, edge.passport, edge.site_private, edge.gossip_private, datetime.now(UTC))
    ready = unpack(RenewalReply, await issuer.renewing.answer(pack(request)))
    one.reply = lambda _: ready
    one.start(monkeypatch, (other,))
    answer = await one.renewing.renew()
    assert one.asked == [HUB_AT]  # the issuer first, and nobody else
    assert answer["expires_at"] > datetime.now(UTC).timestamp()
    assert keystore.load(edge.directory).identity.not_after > datetime.now(UTC)
    await one.renewing.stop()


async def test_when_nobody_renews_each_is_named_with_its_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub = founded(tmp_path / "hub")
    one = world(joined(hub, tmp_path / "edge"), (introduction(hub, HUB_AT),))
    one.start(monkeypatch, (Endpoint("10.0.0.9", 7411, 7412),))
    with pytest.raises(Unreachable, match=r"10\.0\.0\.1:7411: it does not respond; connection refused"):
        await one.renewing.renew()
    assert len(one.asked) == 2
    assert one.shown == []
    await one.renewing.stop()


async def test_a_certificate_that_is_not_proven_is_not_stored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hub = founded(tmp_path / "hub")
    edge = joined(hub, tmp_path / "edge")
    one = world(edge, (introduction(hub, HUB_AT),))
    one.reply = lambda _: RenewalReply(hub.chain)
    one.start(monkeypatch)
    with pytest.raises(Unreachable, match="another key than asked for"):
        await one.renewing.renew()
    assert keystore.load(edge.directory).chain == edge.chain
    await one.renewing.stop()


async def test_a_moved_site_takes_an_older_issuers_certificate_only_near_the_end_of_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub = founded(tmp_path / "hub")
    edge, now = joined(hub, tmp_path / "edge", life_s=3000), datetime.now(UTC)

    def chain(minutes: int, **claims: Any) -> tuple[bytes, ...]:
        own, at = edge.identity, now + timedelta(minutes=minutes)
        return issue_site(hub.issuer, own.public_key, replace(own.claims, **claims), at), hub.issuer.certificate

    for age, outcome in ((0, pytest.raises(Unreachable, match="too old to certify")), (45, nullcontext())):
        one = world(keystore.store_chain(edge, chain(-age, moves=1)), (introduction(hub, HUB_AT),))
        one.reply = lambda _: RenewalReply(chain(1))
        one.start(monkeypatch)
        with outcome:
            await one.renewing.renew()
        assert keystore.load(edge.directory).identity.claims.moves == (0 if age else 1)
        await one.renewing.stop()


async def test_a_site_without_an_issuer_key_says_where_issuers_are(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub = founded(tmp_path / "hub")
    member, asker = joined(hub, tmp_path / "member"), joined(hub, tmp_path / "asker")
    one = world(member, (introduction(hub, HUB_AT),))
    one.start(monkeypatch)
    request = make_renewal(member.site, asker.passport, asker.site_private, asker.gossip_private, datetime.now(UTC))
    reply = unpack(RenewalReply, await one.renewing.answer(pack(request)))
    assert reply.chain == ()
    assert [(ref.site, ref.endpoint) for ref in reply.issuers] == [(hub.site, HUB_AT)]
    await one.renewing.stop()


async def test_retired_sites_and_nonsense_are_not_renewed(tmp_path: Path) -> None:
    hub = founded(tmp_path / "hub")
    old = joined(hub, tmp_path / "edge")
    new = joined(hub, tmp_path / "new")
    one = world(hub)
    assert hub.issuer is not None
    claims = replace(new.identity.claims, name="edge", replaces=(old.site,))
    leaf = issue_site(hub.issuer, new.identity.public_key, claims, datetime.now(UTC))
    passport = CertificateChain((leaf, hub.issuer.certificate))
    one.identities.learn_retired(read_passport(passport, hub.root))
    request = make_renewal(hub.site, old.passport, old.site_private, old.gossip_private, datetime.now(UTC))
    with pytest.raises(Refused, match="is retired"):
        await one.renewing.answer(pack(request))
    with pytest.raises(Malformed):
        await one.renewing.answer(b"noise")


async def test_the_doctor_is_told_of_an_issuer_whose_certificate_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub = founded(tmp_path / "hub")
    one = world(hub)
    one.start(monkeypatch)
    assert [found.severity for found in (*one.renewing.checks(), *one.renewing.issuer_checks())] == ["ok", "ok"]
    monkeypatch.setattr("agent.daemon.trust.certificate_renewal.ISSUER_WARNING_S", 10 * 365 * 86_400)
    (found,) = one.renewing.issuer_checks()
    assert (found.severity, found.scope) == ("problem", "cluster")
    assert found.name.startswith("issuer ")
    assert "atoll issuer add" in found.remedy
    await one.renewing.stop()


async def test_what_refusing_members_say_is_a_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one = world(founded(tmp_path / "hub"))
    one.start(monkeypatch)
    assert reasons_of(one.renewing.checks()) == []
    assert one.renewing._users is not None
    one.renewing._users.client.refusals["10.0.0.1:7411"] = "hub is retired"
    one.renewing._users.client.refusals["[fd00::1]:7411"] = "hub is retired"  # the same member
    assert reasons_of(one.renewing.checks()) == ["members refuse this site; [fd00::1]:7411 says: hub is retired"]
    await one.renewing.stop()


async def test_all_announced_addresses_are_asked_but_no_private_one_of_a_hidden_site(tmp_path, monkeypatch):
    hub = founded(tmp_path / "hub")
    announced = (Address("hub.example.org", 443), Address("10.0.0.4", 7411))
    shop = joined(hub, tmp_path / "shop")
    book = (
        introduction(hub, Endpoint("203.0.113.7", 443, 7412), addresses=announced),
        introduction(shop, Endpoint("192.168.1.10", 7411, 7412), closed=int(InboundBlock.MESH)),
    )
    one = world(joined(hub, tmp_path / "edge"), book)
    one.start(monkeypatch)
    with pytest.raises(Unreachable):
        await one.renewing.renew()
    *public, last = ((where.host, where.mesh_port) for where in one.asked)
    assert sorted(public) == [("203.0.113.7", 443), ("hub.example.org", 443)]
    assert last == ("10.0.0.4", 7411)
    await one.renewing.stop()
