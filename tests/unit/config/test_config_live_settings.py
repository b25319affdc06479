"""Which settings a running site takes."""

from agent.config.live_settings import changed_keys, is_live, running_after
from agent.config.read import parse

OLD = parse('[datasets.a]\npath = "/a"\n[datasets.b]\npath = "/b"\n[serving]\nslots = 4')
NEW = parse(
    '[datasets.b]\npath = "/other"\n[datasets.c]\npath = "/c"\n[listen]\nmesh_port = 9\n'
    '[serving]\nshares = ["camera=4"]\n[serving.code]\nallowed = "none"\nprocesses = 2'
)


def test_live_keys_change_and_the_others_keep_their_values() -> None:
    running = running_after(OLD, NEW)
    applied, waiting = changed_keys(OLD, running), changed_keys(running, NEW)
    assert applied == ("serving.shares", "serving.code.allowed", "datasets.a", "datasets.b", "datasets.c")
    assert waiting == ("listen.mesh_port", "serving.slots", "serving.code.processes")
    assert all(map(is_live, applied))
    assert not any(map(is_live, waiting))
    assert running_after(running, OLD) == OLD


def test_a_key_is_not_live_because_it_begins_like_one() -> None:
    assert is_live("serving.shares")
    assert not is_live("serving.shares_max")
