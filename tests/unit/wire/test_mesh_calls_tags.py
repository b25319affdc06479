"""The tags of protocol messages never change their meaning."""

import pytest

from agent.foundation.ids import Digest, SiteId
from agent.wire import catalog_documents, gossip, membership_records, mesh_calls
from agent.wire.documents.kinds import BODIES, key_of
from agent.wire.gateway_control_messages import FROM_GATEWAY, TO_GATEWAY, model_key
from agent.wire.limits import PACKET_BYTES_MAX, RUMOR_BYTES_MAX, SERVING_PER_RECORD_MAX, TRIALS_PER_RECORD_MAX
from agent.wire.messagepack_codec import Tagged
from agent.wire.worker_messages import FROM_WORKER, TO_WORKER

CALLS = [
    "SyncRequest",
    "Push",
    "Prepare",
    "Accept",
    "Read",
    "Notice",
    "Offer",
    "Withdraw",
    "Keep",
    "Watch",
    "Have",
    "IssuerKeyRequest",
]
REPLIES = [
    "SyncReply",
    "Done",
    "Declined",
    "Promise",
    "Accepted",
    "Conflict",
    "ReadReply",
    "NoticeReply",
    "OfferReply",
    "HaveReply",
    "IssuerKeyOffer",
]


def names(union: Tagged) -> list[str]:
    return [union._types[tag].__name__ for tag in sorted(union._types)]


@pytest.mark.parametrize(
    ("union", "expected"),
    [
        (mesh_calls.CALLS, CALLS),
        (mesh_calls.REPLIES, REPLIES),
        (gossip.GOSSIP, ["Ping", "Ack", "Nack", "PingRequest", "Gossip"]),
        (membership_records.STATEMENTS, ["SiteRecord", "Accusation"]),
        (BODIES, ["ModelVersion", "Deployment", "Job"]),
    ],
    ids=["calls", "replies", "gossip", "statements", "documents"],
)
def test_tags_between_sites_are_for_ever(union: Tagged, expected: list[str]) -> None:
    assert names(union)[: len(expected)] == expected
    assert sorted(union._types)[: len(expected)] == list(range(1, len(expected) + 1))


def test_messages_inside_a_site_have_one_tag_each() -> None:
    for union in (TO_GATEWAY, FROM_GATEWAY, TO_WORKER, FROM_WORKER):
        assert len(set(union._types.values())) == len(union._types)


def test_the_largest_record_is_a_rumor_that_fits_one_packet() -> None:
    endpoint = membership_records.Endpoint("ffff:ffff:ffff:ffff:ffff:ffff:255.255.255.255", 65_535, 65_535)
    served = tuple(membership_records.Served(bytes([i]) * 8, 2**40) for i in range(SERVING_PER_RECORD_MAX))
    failed = membership_records.RolloutProgress(
        b"r" * 8, membership_records.Stage.FAILED, 2**31, 2**31, 2**31, membership_records.FailedCheck.LATENCY
    )
    record = membership_records.SiteRecord(
        SiteId(b"s" * 32),
        2**62,
        2**32 - 1,
        2**62,
        "draining",
        endpoint,
        1e5,
        1e5,
        served,
        b"c" * 8,
        b"p" * 19,
        b"m" * 8,
        (failed,) * TRIALS_PER_RECORD_MAX,
    )
    body = membership_records.STATEMENTS.pack(record)
    assert len(body) <= RUMOR_BYTES_MAX
    message = gossip.Gossip((membership_records.Signed(body, b"s" * 64),))
    assert len(gossip.GOSSIP.pack(message)) + 37 <= PACKET_BYTES_MAX


def test_a_small_record_stays_below_300_bytes() -> None:
    endpoint = membership_records.Endpoint("192.0.2.17", 7411, 7412)
    record = membership_records.SiteRecord(
        SiteId(b"s" * 32), 2**40, 256, 2**40, "alive", endpoint, 0.25, 2.0, (), b"c" * 8
    )
    assert len(membership_records.STATEMENTS.pack(record)) + 64 <= 300


def test_a_models_key_depends_on_name_and_version() -> None:
    assert model_key("a", "1") != model_key("a", "2") != model_key("b", "1")
    assert len(model_key("a", "1")) == 8


def test_documents_are_told_apart_by_what_they_are_about() -> None:
    digest = Digest(b"d" * 32)
    model = catalog_documents.ModelVersion("m", "1", digest, 1, "onnx", ())
    deployment = catalog_documents.Deployment("m", "1", ())
    assert key_of(model) == catalog_documents.Key("model", "m:1")
    assert key_of(deployment) == catalog_documents.Key("deployment", "m")
