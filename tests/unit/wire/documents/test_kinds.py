"""The table of document kinds agrees with what an earlier release recorded, and each row is sound."""

import base64
import json
from argparse import Namespace
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Literal, get_type_hints

import pytest

from agent.cli.models import catalog_file_commands
from agent.logic.catalog.document_lifetime import is_forgotten, is_in_use, withdrawn
from agent.logic.catalog.orphans import Orphans
from agent.logic.catalog.toml_format import read, table_of
from agent.logic.identity.document_signing import check_names, labels_of
from agent.wire.catalog_documents import KIND_CHARS_MAX, Document, Key, Stamp, UnknownDocument
from agent.wire.documents.kinds import (
    BODIES,
    KINDS,
    PERSON_JOB_TAG,
    PROTECTED_JOB_TAG,
    STANDING_JOB_TAG,
    STANDING_TREES_TAG,
    DocumentKind,
    key_of,
)

LINES = (Path(__file__).parents[3] / "recorded/documents.jsonl").read_text().splitlines()
each_recorded = pytest.mark.parametrize("recorded", [*map(json.loads, LINES)], ids=lambda recorded: recorded["kind"])


@each_recorded
def test_a_document_keeps_its_signed_bytes_and_its_key(recorded: dict[str, Any]) -> None:
    body = BODIES.unpack(bytes.fromhex(recorded["packed"]))
    check_names(body)
    assert key_of(body) == Key(recorded["kind"], recorded["name"])
    assert list(labels_of(body)) == recorded["jurisdictions"]
    assert isinstance(body, UnknownDocument) or BODIES.pack(body).hex() == recorded["packed"]


@each_recorded
def test_a_document_is_printed_and_read_as_before(
    recorded: dict[str, Any], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    packed = bytes.fromhex(recorded["packed"])
    client = SimpleNamespace(get=lambda *_, **__: {"documents": [{"body": base64.b64encode(packed).decode()}]})
    monkeypatch.setattr(catalog_file_commands, "admin_client", lambda _: client)
    catalog_file_commands.get(Namespace(kind="", name="", json=False))
    assert capsys.readouterr().out == recorded["printed"]
    assert json.dumps(table_of(BODIES.unpack(packed))) == json.dumps(recorded["json"])
    assert [BODIES.pack(body).hex() for body in read(recorded["printed"], "file").values()] == recorded["from_file"]


@each_recorded
def test_a_document_ends_as_before(recorded: dict[str, Any]) -> None:
    body = BODIES.unpack(bytes.fromhex(recorded["packed"]))
    older, newer = (Document(Stamp(wall_ms, 0), bytes(32), b"") for wall_ms in (1, 2))
    ended = withdrawn(body)
    assert is_in_use(body) == recorded["in_use"]
    assert ("" if ended == body else BODIES.pack(ended).hex()) == recorded["withdrawn"]
    assert is_forgotten(older, ended, 2**50) == recorded["expires"]
    orphans = Orphans()
    orphans.add(newer, ended)
    assert (orphans.limited(older, body) != body) == recorded["ended_by_orphan"]


def test_no_tag_is_used_twice() -> None:
    forms_of_jobs = PROTECTED_JOB_TAG, STANDING_JOB_TAG, STANDING_TREES_TAG, PERSON_JOB_TAG
    tags = [*forms_of_jobs, *(kind.tag for kind in KINDS.values())]
    assert sorted(tags) == list(range(1, len(tags) + 1))


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_a_row_fits_its_body(kind: DocumentKind[Any]) -> None:
    names = [field.name for field in fields(kind.body)]
    assert {*kind.key, *kind.ending} <= {*names}
    assert kind.table is None or all(hasattr(kind.body, field.name) for field in fields(kind.table))
    if kind.name not in ("model", "deployment", "job"):  # every release knows these three
        # Older sites must find the same key in it.
        assert (names[:2], kind.key) == (["kind", "name"], ("name",))
        assert get_type_hints(kind.body)["kind"] == Literal[kind.name]
        assert len(kind.name) <= KIND_CHARS_MAX
        assert (kind.table is None) != (kind.summary is None)
