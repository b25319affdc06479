"""An issuer's tokens: stored before they are shown, and used up before a certificate is sent."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from agent.daemon.trust import join_server as joining_module
from agent.daemon.trust.join_server import JoinServer, TokenRequest
from agent.drivers.database.store import Store
from agent.drivers.system.clock import wall
from agent.drivers.system.keystore import SiteKeys, prepare_join
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Malformed, Refused, UsageError
from agent.logic.identity.certificates import read_passport, site_id
from agent.logic.identity.join_tokens import JoinReply, TokenRow, decode_token, make_request
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.identity.trust_log import TrustLog
from agent.wire.documents.site_move import MOVE, SiteMove, move_name
from agent.wire.membership_records import CertificateChain, Endpoint, InboundBlock, SiteRecord
from agent.wire.messagepack_codec import pack, unpack
from tests.unit.drivers.cluster_of_site_keys import founded, joined

REQUEST = TokenRequest("paris", "eu", "edge", "FR", (), 600.0)


class Issuer:
    def __init__(self, folder: Path, keys: SiteKeys, store: Store) -> None:
        self.folder, self.keys, self.store = folder, keys, store
        self.trust = TrustLog(keys.cluster)
        for entry in keys.trust:
            self.trust.append(entry)
        self.identities = KnownIdentities(keys.root, self.trust)
        self.joining = JoinServer(keys, self.trust, self.identities, store, (("127.0.0.1", 7411),))
        self.count = 0

    async def request(self, token: str) -> bytes:
        """A new machine's packed request."""
        self.count += 1
        own = prepare_join(self.folder / f"joiner-{self.count}")
        made = make_request(decode_token(token), own.site_private, own.gossip_private)
        assert site_id(own.site_private.public_key()) != self.keys.site
        return pack(made)


@pytest.fixture
async def issuer(tmp_path: Path) -> AsyncIterator[Issuer]:
    keys = founded(tmp_path / "hub")
    store = await Store.open(tmp_path / "atoll.db")
    yield Issuer(tmp_path, keys, store)
    await store.close()


async def test_a_token_admits_one_site_once_even_if_two_ask_at_once(issuer: Issuer) -> None:
    token = await issuer.joining.create_token(REQUEST)
    both = [await issuer.request(token), await issuer.request(token)]
    outcomes = await asyncio.gather(*map(issuer.joining.join, both), return_exceptions=True)
    granted = [outcome for outcome in outcomes if isinstance(outcome, bytes)]
    refused = [outcome for outcome in outcomes if isinstance(outcome, Refused)]
    assert (len(granted), len(refused)) == (1, 1)
    reply = unpack(JoinReply, granted[0])
    assert reply.root == issuer.keys.root
    rows = await issuer.store.read(lambda db: [dict(row) for row in db["tokens"].rows])
    assert [unpack(TokenRow, row["row"]).state for row in rows] == ["spent"]


async def test_a_new_site_is_in_a_country_or_in_a_zone_of_the_trust_log(issuer: Issuer) -> None:
    token = await issuer.joining.create_token(replace(REQUEST, jurisdiction="de"))
    reply = unpack(JoinReply, await issuer.joining.join(await issuer.request(token)))
    assert read_passport(CertificateChain(reply.chain), reply.root).claims.jurisdiction == "DE"
    with pytest.raises(UsageError, match="write GB"):
        await issuer.joining.create_token(replace(REQUEST, jurisdiction="UK"))


async def test_the_same_machine_may_ask_again_when_the_answer_was_lost(issuer: Issuer) -> None:
    token = await issuer.joining.create_token(REQUEST)
    request = await issuer.request(token)
    await issuer.joining.join(request)
    assert unpack(JoinReply, await issuer.joining.join(request)).chain


async def test_noise_is_malformed(issuer: Issuer) -> None:
    with pytest.raises(Malformed):
        await issuer.joining.join(b"noise")
    with pytest.raises(Malformed):
        await issuer.joining.join(bytes(5000))


async def test_a_site_without_an_issuer_key_sends_the_operator_to_one_that_has_it(issuer: Issuer) -> None:
    keys = replace(issuer.keys, issuer=None)
    other = JoinServer(keys, issuer.trust, issuer.identities, issuer.store, ())
    with pytest.raises(Refused, match="on an issuer"):
        await other.create_token(REQUEST)
    with pytest.raises(Refused):
        await other.join(await issuer.request(await issuer.joining.create_token(REQUEST)))


async def test_open_tokens_are_bounded_and_old_ones_make_room(issuer: Issuer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(joining_module, "TOKENS_MAX", 1)
    await issuer.joining.create_token(REQUEST)
    with pytest.raises(Refused, match="tokens are open"):
        await issuer.joining.create_token(REQUEST)
    rows = await issuer.store.read(lambda db: [dict(row) for row in db["tokens"].rows])
    aged = {"id": rows[0]["id"], "row": rows[0]["row"], "expires_at": 1.0}
    await issuer.store.commit([Put("tokens", aged)])
    await issuer.joining.create_token(REQUEST)
    left = await issuer.store.read(lambda db: [dict(row) for row in db["tokens"].rows])
    assert len(left) == 1
    assert left[0]["id"] != rows[0]["id"]


async def test_an_issuer_that_cannot_be_called_says_where_to_create_tokens(issuer):
    keys, other = issuer.keys, joined(issuer.keys, issuer.folder / "cloud")
    issuer.identities.admit(other.passport, wall())
    where = Endpoint("192.168.1.10", 7411, 7412)
    records = {
        site_keys.site: SiteRecord(site_keys.site, 1, 0, 1, "alive", where, 0.0, 1.0, (), bytes(8))
        for site_keys in (keys, other)
    }
    joining = JoinServer(keys, issuer.trust, issuer.identities, issuer.store, (), (), lambda: records)
    with pytest.raises(Refused, match=r"inbound = false.*atoll issuer add cloud"):
        await joining.create_token(REQUEST)
    assert joining.warning() == ""
    records[keys.site] = replace(records[keys.site], closed=int(InboundBlock.MESH))
    assert "only within its own network" in joining.warning()
    assert "atoll issuer add cloud" in joining.warning()
    records[other.site] = replace(records[other.site], closed=int(InboundBlock.DATA))
    assert "atoll issuer add cloud" in joining.warning(), "it has only port 443"
    del records[other.site]
    assert "let this site be called" in joining.warning()


async def claims_from(issuer: Issuer, token: str):
    reply = unpack(JoinReply, await issuer.joining.join(await issuer.request(token)))
    return read_passport(CertificateChain(reply.chain), reply.root).claims


async def test_only_a_token_from_after_a_rename_replaces_the_renamed_site(issuer: Issuer) -> None:
    early = await issuer.joining.create_token(REQUEST)
    renamed = joined(issuer.keys, issuer.folder / "paris", moves=1, aliases=("shop",))
    issuer.identities.admit(renamed.passport, wall())
    with pytest.raises(Refused, match="the name paris is taken"):
        await claims_from(issuer, early)
    claims = await claims_from(issuer, await issuer.joining.create_token(REQUEST))
    assert (claims.replaces, claims.aliases) == ((renamed.site,), ("shop",))


async def test_the_successor_of_a_revoked_site_gets_its_former_names_unless_they_are_taken(issuer: Issuer) -> None:
    issuer.identities.admit(joined(issuer.keys, issuer.folder / "kiosk").passport, wall())
    order = SiteMove(MOVE, move_name(bytes(32)), 2, "paris", "eu", "edge", "FR", ("shop", "kiosk"))
    parts = issuer.keys, issuer.trust, issuer.identities, issuer.store, issuer.joining.seeds
    issuer.joining = JoinServer(*parts, moves=lambda: [order])
    assert (await claims_from(issuer, await issuer.joining.create_token(REQUEST))).aliases == ("shop",)


FOR_NEW_SITE = replace(REQUEST, is_for_new_site=True)


@pytest.mark.parametrize("is_heard", [True, False])
async def test_of_two_tokens_for_a_new_site_only_one_admits_a_machine(issuer, is_heard):
    first, second = [await issuer.joining.create_token(FOR_NEW_SITE) for _ in range(2)]
    ordinary = await issuer.joining.create_token(REQUEST)
    request = await issuer.request(first)
    passport = CertificateChain(unpack(JoinReply, await issuer.joining.join(request)).chain)
    if is_heard:
        issuer.identities.admit(passport, wall())
    with pytest.raises(Refused, match="the name paris is taken"):
        await claims_from(issuer, second)
    assert await issuer.joining.join(request), "the first machine may ask again"
    assert await claims_from(issuer, await issuer.joining.create_token(FOR_NEW_SITE)), "the first has never started"
    replaced = (await claims_from(issuer, ordinary)).replaces
    assert replaced == (read_passport(passport, issuer.keys.root).site,) * is_heard


async def test_a_token_for_a_new_site_replaces_a_lost_one_unless_that_has_come_back(issuer: Issuer) -> None:
    lost = joined(issuer.keys, issuer.folder / "paris")
    issuer.identities.admit(lost.passport, wall())
    records = {}
    parts = issuer.keys, issuer.trust, issuer.identities, issuer.store, issuer.joining.seeds
    issuer.joining = JoinServer(*parts, records=lambda: records)
    token = await issuer.joining.create_token(FOR_NEW_SITE)
    records[lost.site] = SiteRecord(lost.site, 1, 0, 1, "alive", Endpoint("10.0.0.2", 1, 2), 0.0, 1.0, (), bytes(8))
    with pytest.raises(Refused, match="would replace that site"):
        await claims_from(issuer, token)
    records.clear()
    assert (await claims_from(issuer, token)).replaces == (lost.site,)
