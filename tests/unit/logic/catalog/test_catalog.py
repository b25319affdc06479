import itertools
from dataclasses import replace

import pytest

from agent.foundation.errors import Busy, Malformed
from agent.foundation.ids import Digest, JobId, SiteId
from agent.logic.catalog import catalog as catalog_module
from agent.logic.catalog.catalog import Catalog, Difference, row_of
from agent.logic.catalog.document_lifetime import KEPT_DAYS, is_forgotten
from agent.wire.catalog_documents import Body, Deployment, Document, Job, Key, ModelVersion, Scope, Stamp
from agent.wire.documents.kinds import BODIES
from agent.wire.mesh_calls import PRINT_BYTES
from agent.wire.messagepack_codec import unpack

ALICE, BOB = bytes([1]) * 32, bytes([2]) * 32


def model(name: str = "m", version: str = "1", size: int = 10) -> ModelVersion:
    return ModelVersion(name, version, Digest(bytes(32)), size, "onnx", ())


def signed(body: Body, wall_ms: int, author: bytes = ALICE, count: int = 0) -> tuple[Document, Body]:
    return Document(Stamp(wall_ms, count), author, BODIES.pack(body), bytes(64)), body


def job(identifier: str) -> Job:
    return Job(
        id=JobId(identifier),
        recipe="mnist-2nn",
        dataset="digits",
        committee=(SiteId(bytes(32)),),
        rounds=1,
        epochs=1,
        batch=10,
        learning_rate=0.1,
        seed=1,
        sites_min=1,
        round_timeout_s=10.0,
        publish="",
        residency=(),
    )


def test_the_newer_document_of_a_key_wins_in_any_order() -> None:
    documents = [
        signed(model(size=1), 1),
        signed(model(size=2), 2),
        signed(model(size=3), 2, BOB),
        signed(model(size=4), 2, ALICE, 1),
        signed(model(size=5), 2, ALICE, 1),
        signed(model("other"), 1),
    ]
    digests = set()
    for order in itertools.permutations(documents):
        catalog = Catalog(order)
        digests.add(catalog.digest8)
        found = catalog.model("m", "1")
        assert found is not None
        assert found.bytes in (4, 5)
        assert len(catalog) == 2
    assert len(digests) == 1


def test_merging_says_whether_it_was_news() -> None:
    catalog = Catalog()
    assert catalog.merge(*signed(model(), 5))
    assert not catalog.merge(*signed(model(), 5))
    assert not catalog.merge(*signed(model(size=9), 4))
    assert catalog.merge(*signed(model(size=9), 6))
    assert catalog.latest == Stamp(6, 0)


def test_the_digest_changes_with_every_change_and_only_then() -> None:
    catalog = Catalog()
    empty = catalog.digest8
    catalog.merge(*signed(model(), 5))
    first = catalog.digest8
    catalog.merge(*signed(model(), 4))
    assert len({empty, first, catalog.digest8}) == 2
    catalog.merge(*signed(model(size=9), 5))  # another body, same stamp and author
    catalog.merge(*signed(model(size=8), 5))
    assert catalog.digest8 != first
    assert len(first) == 8


def test_one_sync_makes_two_catalogs_equal() -> None:
    here = Catalog([signed(model("a"), 1), signed(model("b"), 9), signed(model("c", size=1), 5)])
    there = Catalog([signed(model("b"), 2), signed(model("c", size=2), 5), signed(job("j-1"), 3)])
    difference = there.missing(here.heads())
    bodies = [(document, BODIES.unpack(document.body)) for document in difference.newer_here]
    for document, body in bodies:
        here.merge(document, body)
    for document in here.of_keys(difference.wanted):
        there.merge(document, BODIES.unpack(document.body))
    assert here.digest8 == there.digest8
    assert here.missing(there.heads()) == there.missing(here.heads())
    assert here.missing(there.heads()).wanted == ()
    assert len(here) == 4


def test_a_sync_reply_is_bounded_and_oldest_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_module, "SYNC_BYTES_MAX", 1000)
    catalog = Catalog([signed(model(f"m{n}"), 100 - n) for n in range(50)])
    sent = catalog.missing(()).newer_here
    assert 1 <= len(sent) < 5
    assert [document.stamp.wall_ms for document in sent] == sorted(range(51, 51 + len(sent)))


def test_prints_name_just_what_is_held_and_a_rest_at_the_end_names_nothing() -> None:
    catalog = Catalog([signed(model("a"), 1), signed(model("b"), 2)])
    prints = catalog.prints()
    assert len(prints) == 2 * PRINT_BYTES
    assert catalog.missing_prints(prints + b"1234567") == Difference(())
    stranger = bytes(PRINT_BYTES)
    difference = catalog.missing_prints(stranger + prints[:PRINT_BYTES] * 3)
    assert difference.wanted_prints == stranger
    assert [document.stamp.wall_ms for document in difference.newer_here] == [2]
    assert [document.stamp.wall_ms for document in catalog.of_prints(prints[PRINT_BYTES:])] == [2]
    catalog.merge(*signed(model("a", size=7), 3))
    assert catalog.prints() != prints


def test_what_is_listed_follows_every_change() -> None:
    catalog = Catalog([signed(model("b", size=1), 1)])
    assert [body.bytes for body in catalog.of_kind(ModelVersion)] == [1]
    catalog.merge(*signed(model("b", size=2), 2))
    catalog.merge(*signed(model("a", size=3), 2))
    assert [body.bytes for body in catalog.of_kind(ModelVersion)] == [3, 2]
    assert [head.key.name for head in catalog.heads()] == ["a:1", "b:1"]


def test_a_head_that_is_told_twice_counts_once() -> None:
    catalog = Catalog([signed(model("a"), 9)])
    older = Catalog([signed(model("a"), 1)]).heads()
    assert len(catalog.missing((*older, *older)).newer_here) == 1


def test_bodies_are_listed_by_kind_in_one_order() -> None:
    documents = [
        signed(model("b"), 1),
        signed(model("a"), 2),
        signed(Deployment("a", "1", ()), 3),
        signed(job("j-1"), 4),
    ]
    catalog = Catalog(reversed(documents))
    assert [body.name for body in catalog.of_kind(ModelVersion)] == ["a", "b"]
    assert [body.model for body in catalog.of_kind(Deployment)] == ["a"]
    assert [body.id for body in catalog.of_kind(Job)] == ["j-1"]
    assert [entry.head.key.kind for entry in catalog] == ["deployment", "job", "model", "model"]
    assert catalog.get(Key("job", "j-2")) is None
    assert catalog.model("c", "1") is None


def test_the_catalog_is_bounded_but_known_keys_can_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_module, "DOCUMENTS_MAX", 2)
    catalog = Catalog([signed(model("a"), 1), signed(model("b"), 1)])
    with pytest.raises(Busy, match="full"):
        catalog.merge(*signed(model("c"), 1))
    assert catalog.merge(*signed(model("a"), 2))


@pytest.mark.parametrize(
    "body",
    [
        model("a:b"),
        model("a", "../1"),
        model(""),
        model("a b"),
        model(".hidden"),
        Deployment("a/b", "1", ()),
        Deployment("a", "", ()),
        job("j:1"),
    ],
)
def test_a_name_that_is_none_is_refused(body: Body) -> None:
    with pytest.raises(Malformed, match="not a name"):
        Catalog().merge(*signed(body, 1))


def test_an_entry_becomes_a_row_and_comes_back() -> None:
    document, body = signed(model("a"), 1)
    (entry,) = Catalog([(document, body)])
    row = row_of(entry).row
    assert (row["kind"], row["name"]) == ("model", "a:1")
    stored = row["document"]
    assert isinstance(stored, bytes)
    assert unpack(Document, stored) == document


def test_what_was_withdrawn_frees_its_place(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_module, "DOCUMENTS_IN_USE_MAX", 3)
    versions = [model(version=str(number)) for number in range(3)]
    catalog = Catalog([signed(body, 1) for body in versions])
    with pytest.raises(Busy, match="atoll model retire"):
        catalog.require_room(model("new"))
    catalog.require_room(replace(versions[0], bytes=7))
    catalog.merge(*signed(replace(versions[0], is_retired=True), 2))
    catalog.require_room(model("new"))
    catalog.merge(*signed(model("new"), 3))
    assert (len(catalog), catalog.in_use) == (4, 3)
    with pytest.raises(Busy):
        catalog.require_room(versions[0])
    catalog.require_room(job("j-1"))


def test_what_others_have_taken_is_merged_though_no_place_is_left(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_module, "DOCUMENTS_IN_USE_MAX", 1)
    assert len(Catalog([signed(model(str(number)), 1) for number in range(3)])) == 3


def test_versions_and_jobs_that_ended_go_after_more_than_a_year_and_do_not_come_back() -> None:
    late = (KEPT_DAYS + 2) * 86_400_000
    gone = [signed(replace(model(), is_retired=True), 1), signed(replace(job("j"), is_cancelled=True), 1)]
    kept = [
        signed(model("used"), 1),
        signed(replace(model("late"), is_retired=True), late - 5),
        signed(job("j-2"), 1),
        signed(Deployment("m", "1", (), is_active=False), 1),
        signed(Scope("scope", "app", (), (), is_active=False), 1),
    ]
    catalog = Catalog([*gone, *kept])
    assert catalog.forget(late - 3 * 86_400_000) == []
    assert {key.name for key in catalog.forget(late)} == {"m:1", "j"}
    assert catalog.digest8 == Catalog(kept).digest8
    assert catalog.parts() == Catalog(kept).parts()
    assert catalog.of_kind(Job) == [kept[2][1]]
    assert all(is_forgotten(*pair, late) for pair in gone)
    assert not any(is_forgotten(*pair, late) for pair in kept)


def test_only_the_parts_that_differ_are_compared() -> None:
    same = [signed(model(f"m{number}"), 1) for number in range(2000)]
    here, there = Catalog(same), Catalog([*same, signed(model("new"), 2)])
    parts = there.differing(here.parts())
    assert sum(byte.bit_count() for byte in parts) == 1
    assert here.differing(there.parts()) == parts
    prints = here.prints(parts)
    assert 0 < len(prints) < 50 * PRINT_BYTES
    difference = there.missing_prints(prints, parts)
    assert [document.stamp.wall_ms for document in difference.newer_here] == [2]
    assert difference.wanted_prints == b""


def test_a_token_for_the_fleet_that_no_site_would_know_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog_module, "FLEET_TOKENS_MAX", 3)
    scopes = [Scope("scope", name, (bytes(32), b"t" * 32), (), 0) for name in ("a", "b")]
    catalog = Catalog([signed(scopes[0], 1)])
    with pytest.raises(Busy, match="atoll app token revoke NAME --fleet"):
        catalog.require_room(scopes[1])
    catalog.require_room(scopes[0])
    catalog.require_room(replace(scopes[1], is_active=False))
