"""A caller finds its own recent items, in a memory of a limited size."""

import json

import pytest

from agent.features.language.logic.translation.recent_items import (
    UNUSED_S_MAX,
    RecentItems,
    items_of_body,
    items_of_events,
)
from agent.foundation.errors import UsageError


def item(name, text="Hi"):
    return {"id": name, "role": "assistant", "content": [{"text": text}]}


def has(items, caller, name, now=0.0):
    try:
        return items.resolved(caller, [{"id": name}], now, 1 << 20)[0]["id"] == name
    except UsageError:
        return False


def test_a_reference_becomes_the_item_of_the_same_caller():
    items, user = RecentItems(), {"role": "user", "id": "a", "content": "?"}
    items.remember(b"shop", item("a", "for the shop"), 0)
    items.remember(b"bank", item("a", "for the bank"), 0)
    given = [user, {"type": "item_reference", "id": "a"}, 7]
    assert items.resolved(b"shop", given, 0, 999) == [user, item("a", "for the shop"), 7]
    for caller, name in ((b"other", "a"), (b"shop", "b"), (b"shop", ["a"])):
        with pytest.raises(UsageError, match=r"input\[0\] is an item_reference.*store: false"):
            items.resolved(caller, [{"id": name}], 0, 999)


def test_a_caller_that_fills_the_memory_loses_only_its_own_least_used_items():
    items = RecentItems(10_000)
    items.remember(b"quiet", item("kept"), 0)
    for number in range(100):
        items.remember(b"busy", item(str(number), "a" * 500), 0)
        assert has(items, b"busy", "0")
    assert has(items, b"quiet", "kept")
    assert [index for index in range(100) if has(items, b"busy", str(index))] == [0, *range(91, 100)]
    items.remember(b"large", item("a", "a" * 20_000), 0)
    assert (has(items, b"large", "a"), has(items, b"quiet", "kept")) == (False, True)


def test_items_are_forgotten_a_day_after_their_last_use():
    items = RecentItems()
    for name in "ab":
        items.remember(b"", item(name), 0)
    assert has(items, b"", "a", now=5)
    items.expire(UNUSED_S_MAX)
    assert (has(items, b"", "a", now=5), has(items, b"", "b")) == (True, False)
    items.expire(UNUSED_S_MAX + 5)
    assert not items


def test_references_cannot_make_a_request_larger_than_its_limit():
    items = RecentItems()
    items.remember(b"", item("a", "a" * 1000), 0)
    with pytest.raises(UsageError, match="more than 5000 bytes"):
        items.resolved(b"", [{"id": "a"}] * 5, 0, 5000)


def test_only_complete_items_are_found_in_what_a_server_has_written():
    events = [{"type": f"response.output_item.{end}", "item": end} for end in ("added", "done")]
    written = "".join(f"event: {event['type']}\ndata: {json.dumps(event)}\n\n" for event in events)
    assert [*items_of_events(written.encode() + b"data: [DONE]\n\n")] == ["done"]
    assert [[*items_of_body(body)] for body in (b'{"output": [1]}', b"{}", b"[]", b"?")] == [[1], [], [], []]
