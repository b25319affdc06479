"""A model's kind follows from the fields that released versions store."""

from dataclasses import replace
from importlib.util import find_spec

import pytest

from agent.daemon.models.worker_plan import find_worker
from agent.wire.catalog_documents import ModelVersion
from agent.wire.documents.kinds import BODIES
from agent.wire.model_kinds import KINDS, ModelKind

VERSION = ModelVersion("m", "1", bytes(32), 1, "onnx", ())


@pytest.mark.parametrize(
    ("name", "stored"),
    [
        ("onnx", {}),
        ("code", {"is_code": True}),
        ("language", {"is_language": True}),
        ("upstream", {"is_language": True, "upstream": "big/llama"}),
    ],
)
def test_the_released_kinds_are_stored_as_they_always_were(name: str, stored: dict) -> None:
    version = replace(VERSION, **stored)
    assert version.kind is KINDS[name]
    assert VERSION.as_kind(KINDS[name], version.upstream) == version


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_every_kind_is_recognized_once_it_is_stored_and_has_a_worker(kind: ModelKind) -> None:
    version = VERSION.as_kind(kind, "big/llama" * kind.needs_upstream)
    assert BODIES.unpack(BODIES.pack(version)).kind is kind
    assert kind.is_adapter or find_spec(find_worker(kind)) is not None
    assert kind.needs_approval or kind.settings != "code"
    assert kind.is_shared == (kind is KINDS["onnx"]), "the shared workers run only ONNX"


def test_a_version_that_claims_several_kinds_does_not_run_as_code() -> None:
    for other in ({"is_language": True}, {"upstream": "big/llama"}, {"upstream": "@code"}):
        assert find_worker(replace(VERSION, is_code=True, **other).kind) != KINDS["code"].worker
