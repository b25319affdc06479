"""A dead device stays known."""

import pytest

from agent.config.sections.streams import SourcePart
from agent.drivers.system.clock import monotonic_s
from agent.workers.streams.known_devices import KnownDevices


def pumps(known, **settings):
    return known.follow([SourcePart("mqtt://localhost/p/+", **settings).spec("pumps")])["pumps"]


@pytest.mark.parametrize(
    ("settings", "alive"),
    [
        ({"silent_after_s": 60}, {"south": False, "north": True}),
        ({"expected_devices": ("south", "new")}, {"south": False, "new": True}),
        ({"device": "id"}, {}),
    ],
)
async def test_a_silent_device_outlasts_a_reload_and_a_restart_unless_names_change(tmp_path, settings, alive):
    first = KnownDevices(tmp_path / "devices")
    pumps(first).heard("south", monotonic_s() - 700)
    pumps(first).heard("north", monotonic_s())
    await first.save()
    for known in (first, KnownDevices(tmp_path / "devices")):
        assert pumps(known, **settings).alive(monotonic_s()) == alive


@pytest.mark.parametrize("content", ['{"former": {"anna": null}}', '{"a', "[1]", '{"a": {"b": "c"}}'])
async def test_the_list_of_a_former_source_and_a_damaged_one_are_deleted(tmp_path, content):
    (path := tmp_path / "devices").write_text(content)
    pumps(known := KnownDevices(path))
    await known.save()
    assert not path.exists()
