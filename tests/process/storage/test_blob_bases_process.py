"""Which bases a real gateway uses for differences, whatever a receiver offers."""

import os
from datetime import UTC, datetime

import pytest
from serving_site import found, join, open_site

from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.mesh.client import MeshClient, RemoteBlobs
from agent.drivers.network import tls
from agent.logic.distribution.base_offer import build_offer, encode_offer
from agent.logic.distribution.tensor_matching import Span
from agent.wire.gateway_control_messages import BlobLabel
from agent.wire.internal.transfers import FetchRun, StreamedBlob
from agent.wire.limits import CHUNK_BYTES
from agent.wire.membership_records import Endpoint

pytestmark = pytest.mark.process


async def test_only_blobs_that_the_receiver_may_fetch_are_bases(tmp_path):
    hub = found(tmp_path / "hub")
    shop = join(hub, tmp_path / "shop", "shop", "FR")
    sent, received = BlobStore(tmp_path / "sent"), BlobStore(tmp_path / "received")
    cases = ("allowed", "elsewhere", "update", "unlisted", "gone at the sender", "gone at the receiver")
    chunks = [os.urandom(CHUNK_BYTES) for _ in cases]
    new, bases = await sent.put_bytes(b"".join(chunks)), {}
    for case, chunk in zip(cases, chunks, strict=True):
        bases[case] = await sent.put_bytes(chunk)
        await received.put_bytes(chunk)
    await sent.remove(bases["gone at the sender"])
    await received.remove(bases["gone at the receiver"])
    spans = {base: [Span(at * CHUNK_BYTES, CHUNK_BYTES, base, 0)] for at, base in enumerate(bases.values())}
    offer = encode_offer(build_offer(spans, is_metered=True))  # so that all is coded, also on loopback
    labels = (
        *(BlobLabel(blob, ()) for blob in (new, bases["gone at the sender"], bases["gone at the receiver"])),
        BlobLabel(bases["allowed"], ("DE", "FR")),
        BlobLabel(bases["elsewhere"], ("DE",)),
        BlobLabel(bases["update"], (), (hub.site,)),
    )
    blob, spared = StreamedBlob(str(tmp_path / "received"), new, len(cases) * CHUNK_BYTES, CHUNK_BYTES), []
    mesh = MeshClient(shop, tls.verifier(shop, frozenset, lambda: datetime.now(UTC)))
    with open_site(hub, tmp_path / "sent") as site, (tmp_path / "copy").open("wb") as copy:
        site.show(blobs=labels)
        try:
            source = RemoteBlobs(mesh, hub.site, Endpoint(site.host, 1, site.data_port))
            async with source.stream(blob, copy.fileno(), offer) as stream:
                for index, case in enumerate(cases):
                    stream.post(FetchRun(index, sent.manifest(new).chunks[index]))
                    wire_bytes = 0
                    while not (news := await stream.receive()).stored:
                        assert not news.wrong
                        wire_bytes += news.wire_bytes
                    spared += [case] * (wire_bytes + news.wire_bytes < CHUNK_BYTES)
        finally:
            await mesh.close()
        audited = [(entry.blob, entry.bytes) for entry in site.blob_audits]
    assert (tmp_path / "copy").read_bytes() == b"".join(chunks)
    assert spared == ["allowed"]
    assert audited == [(new, blob.bytes), (bases["allowed"], 0)]
