"""How an older version reads documents of a newer one."""

from dataclasses import dataclass

import pytest

from agent.foundation.errors import Malformed
from agent.wire.catalog_documents import Deployment, Key, UnknownDocument
from agent.wire.documents.kinds import BODIES, KINDS, key_of
from agent.wire.messagepack_codec import Tagged, pack


@dataclass(frozen=True)
class Rule:
    """A document of a newer version: kind and name come first."""

    kind: str
    name: str
    rules: tuple[str, ...]


@dataclass(frozen=True)
class NewerDeployment:
    """With a field more than this version knows."""

    model: str
    version: str
    sites: tuple[str, ...]
    tiers: tuple[str, ...] = ()
    regions: tuple[str, ...] = ()
    is_active: bool = True
    replicas: int = 0
    jurisdictions: tuple[str, ...] = ()
    accelerator: str = ""
    memory_bytes_min: int = 0
    rollout: None = None
    power_free_w_min: float = 0.0
    replaces_unproven: bool = False
    replicas_max: int = 0
    replicas_min: int = 1
    idle_s: float = 3600.0
    colour: str = "green"


NEWER = Tagged({2: NewerDeployment, 99: Rule})


def test_a_document_of_an_unknown_kind_has_the_key_that_its_maker_gives_it() -> None:
    body = BODIES.unpack(NEWER.pack(Rule("rule", "eu-only", ("a", "b"))))
    assert body == UnknownDocument("rule", "eu-only")
    assert key_of(body) == Key("rule", "eu-only")
    assert "rule" not in KINDS


def test_a_field_more_does_no_harm() -> None:
    packed = NEWER.pack(NewerDeployment("m", "2", ("berlin",)))
    assert BODIES.unpack(packed) == Deployment("m", "2", ("berlin",))


def test_a_newer_kind_without_kind_and_name_is_refused() -> None:
    for wrong in (Rule("rule", "x" * 65, ()), Rule("k" * 17, "x", ())):
        with pytest.raises(Malformed):
            BODIES.unpack(NEWER.pack(wrong))
    with pytest.raises(Malformed):
        BODIES.unpack(pack(Key("4", "no tag")))
