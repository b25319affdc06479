import copy
import json
from collections.abc import Mapping, Sequence

import orjson
import pytest

from agent.foundation.errors import Malformed
from agent.foundation.json_object import JsonObject
from agent.wire.question_types import has_type


class Link(JsonObject):
    from_: str
    round_trip_ms: float | None
    distant_sites: int = 0


class Site(JsonObject):
    name: str
    link: Link | None = None
    links: Sequence[Link] = ()
    by_site: Mapping[str, list[Link] | Link] | None = None


class Hub(Site):
    clients: int


LINK = {"round_trip_ms": 3, "later": {"a": 1}, "from": "hub"}


def test_an_object_is_encoded_with_only_the_given_keys_in_their_order():
    link = Link(round_trip_ms=None, from_="hub")
    assert orjson.dumps(link) == b'{"round_trip_ms":null,"from":"hub"}'
    assert link.distant_sites == 0


def test_reading_keeps_unknown_keys_their_order_and_whole_numbers():
    decoded = {"links": [LINK], "name": "shop", "later": [], "link": None, "by_site": {"a": [LINK], "b": LINK}}
    assert json.dumps(Site.read(decoded)) == json.dumps(decoded)


def test_nested_objects_have_attributes_also_in_a_subclass():
    hub = Hub.read({"clients": 2, "link": LINK, "links": [LINK], "by_site": {"a": [LINK], "b": LINK}})
    assert [link.from_ for link in (hub.link, hub.links[0], hub.by_site["a"][0], hub.by_site["b"])] == ["hub"] * 4


def test_a_missing_key_is_an_error_only_when_it_is_read():
    site = Site.read({"link": LINK})
    assert site.link.round_trip_ms == 3
    with pytest.raises(Malformed, match="lacks 'name'"):
        _ = site.name


def test_setting_an_attribute_adds_its_key_and_leaves_the_decoded_object_alone():
    decoded = {"name": "shop", "link": dict(LINK)}
    site = Site.read(decoded)
    site.link.distant_sites = 2
    assert copy.deepcopy(site).link == LINK | {"distant_sites": 2}
    assert decoded["link"] == LINK


@pytest.mark.parametrize("body", [{"__annotations__": {"items": int}}, {"__annotations__": {"rows": list}, "rows": []}])
def test_a_declaration_cannot_hide_a_method_or_share_a_list(body):
    with pytest.raises(AssertionError):
        type("Wrong", (JsonObject,), body)


def test_the_answer_of_another_site_is_checked_against_the_declaration():
    assert has_type({"name": "shop", "links": [LINK]}, Site)
    assert not has_type({"links": [LINK]}, Site)
    assert not has_type({"name": "shop", "links": [LINK | {"from": 1}]}, Site)


def test_merged_parts_keep_the_order_of_their_keys():
    hub = Hub.merge(Site(name="hub"), Hub(clients=2, name="core"))
    assert (hub.clients, [*hub.items()]) == (2, [("name", "core"), ("clients", 2)])
