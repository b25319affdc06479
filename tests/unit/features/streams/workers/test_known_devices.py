"""A dead device stays known."""

import asyncio

import pytest

from agent.drivers.system.clock import monotonic_s
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers.inboxes import Inboxes, Readers
from agent.features.streams.workers.known_devices import KnownDevices
from agent.features.streams.workers.person_search import PersonSearch


def pumps(known, **settings):
    return known.follow([SourceSection("mqtt://localhost/p/+", **settings).spec("pumps")])["pumps"]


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


async def test_a_clean_stop_saves_the_list(tmp_path):
    known = KnownDevices(tmp_path / "devices")
    devices, running = pumps(known), asyncio.create_task(known.run())
    await asyncio.sleep(0)
    await known.save()
    devices.heard("south", monotonic_s())
    running.cancel()
    await asyncio.wait([running])
    assert pumps(KnownDevices(tmp_path / "devices")).alive(monotonic_s()) == {"south": True}


class Site:
    """Saves only what the test tells it to, as if it were killed."""

    def __init__(self, folder):
        self.folder, self.inboxes = folder, None

    async def restart(self, **settings):
        await self.kill()
        self.known, self.inboxes = KnownDevices(self.folder / "devices"), Inboxes(self.folder / "inbox.db")
        await self.inboxes.load()
        self.devices = pumps(self.known, **settings)
        spec = SourceSection("mqtt://localhost/p/+", **settings).spec("pumps")
        self.inboxes.follow({"pumps": Readers(spec, (), {"s": 1}, self.devices)})
        self.inboxes.intake_of("pumps", "s")
        return self.devices.alive(monotonic_s())

    async def hear(self, device):
        self.devices.heard(device, monotonic_s())
        await self.inboxes.save()

    async def kill(self):
        if self.inboxes:
            await self.inboxes._in_thread(self.inboxes._store.close)


@pytest.fixture
async def site(tmp_path):
    site = Site(tmp_path)
    await site.restart()
    yield site
    await site.kill()


async def test_a_new_or_returning_device_outlasts_kills_without_a_write_of_the_list(site, tmp_path):
    site.devices.heard("south", monotonic_s() - 700)
    await site.known.save()
    stored = (tmp_path / "devices").read_bytes()
    await site.hear("south")
    await site.hear("north")
    for _ in range(2):
        assert await site.restart() == {"south": True, "north": True}
        await site.inboxes.save()
    assert (tmp_path / "devices").read_bytes() == stored


async def test_the_inbox_keeps_a_new_device_only_until_the_list_has_it(site, tmp_path):
    await site.hear("north")
    await site.known.save()
    await site.inboxes.save()
    (tmp_path / "devices").unlink()
    assert await site.restart() == {}


async def test_a_new_device_is_forgotten_if_names_change_during_a_restart(site):
    await site.hear("north")
    assert await site.restart(device="id") == {}


async def test_an_erasure_removes_a_new_device_from_the_inbox(site, tmp_path):
    await site.hear("Lovelace")
    search = PersonSearch(["Lovelace"], "who", {})
    await site.inboxes.forget(search.meets, search.names_person)
    assert b"Lovelace" not in b"".join(file.read_bytes() for file in tmp_path.glob("inbox.db*"))
