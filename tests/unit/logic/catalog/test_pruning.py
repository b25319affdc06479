"""A prune leaves what other entries need."""

from agent.logic.catalog.pruning import plan
from agent.wire.catalog_documents import Key
from agent.wire.documents.applied_file import AppliedFile
from agent.wire.documents.kinds import key_of
from tests.unit.logic.site.adapter_fleet import EVERYWHERE, adapter, base


def test_the_base_of_a_deployed_adapter_stays():
    present = {key_of(body): body for body in (base(), base("b0"), adapter(), EVERYWHERE)}
    (record,) = plan(AppliedFile("file", "models", "models.toml"), present, {}, {}, prune=True).records
    wanted = {key_of(body): body for body in (adapter(), EVERYWHERE)}
    found = plan(record, wanted, present, {}, prune=True)
    assert found.kept == {Key("model", "base:b1"): "it is the base of the adapter tuned:a1"}
    assert list(found.pruned) == [Key("model", "base:b0")]
