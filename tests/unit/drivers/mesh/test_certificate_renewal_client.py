"""Renewal calls over TLS: the issuer is verified before the request is sent."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from agent.drivers.mesh.certificate_renewal_client import ANSWER_BYTES_MAX, RenewalCalls
from agent.drivers.mesh.server import MeshServer
from agent.drivers.network import tcp_connect, tls
from agent.drivers.system.clock import wall
from agent.drivers.system.keystore import SiteKeys
from agent.foundation.errors import Malformed, Refused, Unreachable
from agent.logic.identity.certificates import read_passport
from agent.logic.identity.join_tokens import IssuerProof
from agent.logic.identity.renewal_protocol import RenewalRequest, renew
from agent.logic.identity.trust_log import TrustLog
from agent.wire.membership_records import CertificateChain, Endpoint
from agent.wire.messagepack_codec import pack, unpack
from tests.unit.drivers.cluster_of_site_keys import founded, joined

Answer = Callable[[bytes], Awaitable[bytes]]


class Issuer:
    """A listening issuer; ``answer`` may be replaced."""

    def __init__(self, keys: SiteKeys) -> None:
        self.keys = keys
        self.log = TrustLog(keys.cluster)
        for entry in keys.trust:
            self.log.append(entry)
        self.answer: Answer = self.renew
        self.where = Endpoint("127.0.0.1", 9, 9)

    async def renew(self, body: bytes) -> bytes:
        assert self.keys.issuer is not None
        request = unpack(RenewalRequest, body)
        return pack(renew(self.keys.issuer, self.keys.site, request, self.log, wall()))

    async def reply(self, body: bytes) -> bytes:
        return await self.answer(body)

    async def nobody(self, *_: object) -> None:
        raise AssertionError


@pytest.fixture
async def issuer(tmp_path: Path) -> AsyncIterator[Issuer]:
    found = Issuer(founded(tmp_path / "hub"))
    keys = found.keys
    proof = pack(IssuerProof(keys.chain, keys.root))
    server = MeshServer(
        keys,
        tls.verifier(keys, frozenset, wall),
        found.nobody,
        proof,
        found.nobody,  # type: ignore[arg-type]
        renew=found.reply,
    )
    await server.start("127.0.0.1", 0)
    assert server.gate is not None
    found.where = Endpoint("127.0.0.1", server.gate.port, 9)
    yield found
    await server.stop()


async def test_a_certificate_that_has_ended_is_renewed(issuer: Issuer, tmp_path: Path) -> None:
    keys = joined(issuer.keys, tmp_path / "edge", ago=timedelta(minutes=30), life_s=60)
    reply = await RenewalCalls(lambda: keys).ask(issuer.where)
    identity = read_passport(CertificateChain(reply.chain), keys.root)
    assert identity.site == keys.site
    assert identity.not_after > wall()


async def test_another_clusters_site_gets_no_request(issuer: Issuer, tmp_path: Path) -> None:
    issuer.answer = issuer.nobody  # type: ignore[assignment]
    stranger = founded(tmp_path / "stranger")
    with pytest.raises(Unreachable, match="TLS failed"):
        await RenewalCalls(lambda: stranger).ask(issuer.where)


async def test_this_sites_own_address_is_told(issuer: Issuer) -> None:
    with pytest.raises(Unreachable, match="this site itself responds"):
        await RenewalCalls(lambda: issuer.keys).ask(issuer.where)


async def test_nobody_there_and_what_an_issuer_says_are_told(issuer: Issuer, tmp_path: Path) -> None:
    keys = joined(issuer.keys, tmp_path / "edge")
    calls = RenewalCalls(lambda: keys)
    with pytest.raises(Unreachable, match="does not respond"):
        await calls.ask(replace(issuer.where, mesh_port=1))

    async def refuse(_: bytes) -> bytes:
        raise Refused("certificate of edge is revoked")

    issuer.answer = refuse
    with pytest.raises(Refused, match="is revoked"):
        await calls.ask(issuer.where)


@pytest.mark.parametrize("answer", [b"noise", bytes(ANSWER_BYTES_MAX + 1)])
async def test_nonsense_is_malformed(issuer: Issuer, tmp_path: Path, answer: bytes) -> None:
    async def nonsense(_: bytes) -> bytes:
        return answer

    issuer.answer = nonsense
    keys = joined(issuer.keys, tmp_path / "edge")
    with pytest.raises(Malformed):
        await RenewalCalls(lambda: keys).ask(issuer.where)


async def test_a_load_balancer_is_asked_for_small_packets(issuer: Issuer) -> None:
    sizes = []

    def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        sizes.append(writer.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG))
        writer.close()

    async with await asyncio.start_server(accept, "127.0.0.1", 0) as balancer:
        with pytest.raises(Unreachable):
            await RenewalCalls(lambda: issuer.keys).ask(Endpoint(*balancer.sockets[0].getsockname(), 9))
    assert max(sizes) <= tcp_connect.SEGMENT_BYTES
