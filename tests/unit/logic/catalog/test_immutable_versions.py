"""The bytes of a version never change, in whatever order documents arrive."""

import itertools

import pytest

from agent.foundation.errors import Refused
from agent.foundation.ids import Digest
from agent.logic.catalog.catalog import Catalog
from agent.logic.catalog.immutable_versions import displaced, next_free, require_same_content
from agent.wire.catalog_documents import Body, Deployment, Document, ModelVersion, Stamp
from agent.wire.documents.kinds import BODIES


def model(content: int, published_ms: int = 0, version: str = "1", **more):
    digest = Digest(bytes([content]) * 32)
    return ModelVersion("m", version, digest, 9, "onnx", (), published_ms=published_ms, **more)


def signed(body: Body, wall_ms: int):
    return Document(Stamp(wall_ms, 0), bytes(32), BODIES.pack(body), bytes(64)), body


def test_of_two_contents_the_one_published_first_stays_in_any_order():
    documents = [
        signed(model(1, 100), 100),
        signed(model(2, 300), 300),
        signed(model(3), 400),  # an older command at an older site
        signed(model(1, 100, is_retired=True), 350),
    ]
    for order in itertools.permutations(documents):
        found = Catalog(order).model("m", "1")
        assert found is not None
        assert (found.manifest[0], found.is_retired) == (1, True)


def test_what_older_commands_have_replaced_stays_replaced():
    catalog = Catalog([signed(model(2), 300)])
    assert not catalog.merge(*signed(model(1), 100)), "from a site that was away since"
    found = catalog.model("m", "1")
    assert found is not None
    assert found.manifest[0] == 2


def test_a_change_by_an_older_command_is_ignored_and_said():
    known, change = model(1, 100), model(1, is_retired=True)
    documents = [signed(known, 100), signed(change, 200)]
    for order in itertools.permutations(documents):
        found = Catalog(order).model("m", "1")
        assert found is not None
        assert not found.is_retired
    assert "older release" in displaced(known, change, is_new=False)
    assert displaced(change, known, is_new=True) == ""


def test_two_sites_that_published_one_number_agree_after_a_sync_by_heads():
    first, second = Catalog([signed(model(1, 100), 100)]), Catalog([signed(model(2, 300), 300)])
    difference = first.missing(second.heads())
    for document in difference.newer_here:
        second.merge(document, BODIES.unpack(document.body))
    assert first.digest8 == second.digest8


def test_a_change_of_bytes_is_refused_with_the_next_free_version():
    known = {("m", v): model(1, version=v) for v in ("1", "2", "3")}
    require_same_content([model(1), model(7, version="4"), Deployment("m", "1", ())], known)
    with pytest.raises(Refused, match=r"m:1 is published already.*--version 4"):
        require_same_content([model(2)], known)


@pytest.mark.parametrize(
    ("version", "taken", "following"),
    [
        ("1", ["1"], "2"),
        ("9", ["9", "10"], "11"),
        ("v3", ["v3"], "v4"),
        ("1.2.3", ["1.2.3"], "1.2.4"),
        ("2026-05-01b", ["2026-05-01b"], "2026-05-02b"),
        ("final", ["final"], "final-2"),
        ("final-2", ["final", "final-2"], "final-3"),
    ],
)
def test_the_last_number_of_a_version_counts_on(version, taken, following):
    assert next_free(version, taken) == following


def test_two_contents_are_told_with_the_one_that_counts():
    assert "serves 010101010101, and not 020202020202" in displaced(model(1), model(2), is_new=False)
    assert "serves 020202020202" in displaced(model(1), model(2), is_new=True)
    assert displaced(model(1), model(1, is_retired=True), is_new=True) == ""


def test_the_same_graph_with_other_weights_is_other_content():
    known, other = model(1, 100, weights=b"\2" * 32), model(1, 200, weights=b"\3" * 32)
    with pytest.raises(Refused, match="published already, with other bytes"):
        require_same_content([other], {("m", "1"): known})
    assert "serves 010101010101 with 020202020202, and not" in displaced(known, other, is_new=False)
