"""``agent.logic.catalog.deployment_impact``: the sites that would lose a model by a change of its deployment."""

from dataclasses import replace

from agent.foundation.ids import Digest, SiteId
from agent.logic.catalog.deployment_impact import (
    Holder,
    list_label_conflicts,
    list_shared_files,
    lose,
    warn_of_shared_files,
)
from agent.logic.catalog.deployment_site_matching import SiteProperties
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.residency_matching import Group


def version(number="1", residency=()):
    return ModelVersion("m", number, Digest(bytes(32)), 1, "onnx", residency)


def site(name, *, serves=True, refuses=False, law="DE", tier="edge"):
    place = SiteProperties(name, "r", tier, law)
    return Holder(SiteId(name.encode().ljust(32)), place, 1.0, True, serves, refuses)


SITES = [site("a"), site("b"), site("c", serves=False, law="FR")]
EVERYWHERE = Deployment("m", "1", ()), version()


def test_the_same_place_loses_nobody():
    assert lose(EVERYWHERE, (Deployment("m", "2", ()), version("2")), SITES, ()) == []


def test_sites_that_are_left_out_lose_it_also_those_that_are_yet_to_serve_it():
    wanted = Deployment("m", "2", ("a",)), version("2")
    assert lose(EVERYWHERE, wanted, SITES, ()) == ["b", "c"]
    assert lose(None, wanted, SITES, ()) == ["b"]


def test_a_narrower_label_counts_and_a_site_that_refuses_the_version_has_nothing_to_lose():
    wanted = Deployment("m", "2", ()), version("2", ("FR",))
    assert lose(EVERYWHERE, wanted, SITES, ()) == ["a", "b"]
    sites = [site("a", serves=False, refuses=True), site("b")]
    assert lose(EVERYWHERE, (Deployment("m", "2", ("b",)), version("2")), sites, ()) == []


def test_fewer_replicas_than_sites_that_serve_it_are_a_loss_and_enough_are_none():
    assert len(lose(EVERYWHERE, (Deployment("m", "1", (), replicas=1), version()), SITES, ())) == 2
    replicas = Deployment("m", "1", (), replicas=2), version()
    assert lose(replicas, (Deployment("m", "2", (), replicas=2), version("2")), SITES, ()) == []


def test_a_site_that_hands_a_model_over_loses_it_again_only_if_it_must_stop_at_once():
    moved = Deployment("m", "1", ("c",)), version()
    assert lose(moved, (Deployment("m", "2", ("c",)), version("2")), SITES, ()) == []
    assert lose(moved, (Deployment("m", "2", ("c",)), version("2", ("FR",))), SITES, ()) == ["a", "b"]


EU = (Group("EU", ("DE", "FR")),)


def test_an_excluded_site_and_an_undefined_group_are_conflicts():
    at_c = Deployment("m", "1", ("c",))
    assert list_label_conflicts(at_c, version("1", ("DE",)), SITES, ()) == ["c is in FR, outside the residency DE"]
    (text,) = list_label_conflicts(at_c, version("1", ("EU",)), SITES, ())
    assert text.startswith("EU is neither a country nor a group")
    assert list_label_conflicts(at_c, version("1", ("EU", "ch")), SITES, EU) == []
    assert list_label_conflicts(at_c, version(), SITES, ()) == []


def test_a_shared_file_is_reported_whichever_version_has_the_wider_label():
    german, european = version("1", ("DE",)), version("2", ("EU",))
    (text,) = list_shared_files(german, [german, european], EU)
    assert text.startswith("m:1 may be stored only in DE, but shares a file with m:2, which may be stored in EU")
    assert list_shared_files(european, [german], EU) == [text]
    harmless = [version("3", ("de",)), replace(version("4"), is_retired=True), replace(version("5"), manifest=b"x")]
    assert list_shared_files(german, harmless, EU) == []
    twins = [replace(german, name=f"twin-{number}") for number in range(20)]
    assert warn_of_shared_files([german], [*twins, *harmless, european], EU) == [text]
