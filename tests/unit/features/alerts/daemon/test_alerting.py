"""A site tells its operator, once for the whole mesh, and goes on after a restart."""

import json
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agent.drivers.database.store import Store
from agent.features.alerts.daemon import alerting as module
from agent.features.alerts.daemon.alerting import Alerting
from agent.features.alerts.daemon.delivery import receiver
from agent.features.alerts.logic.alerts import Alert, Cause, gone
from agent.features.alerts.logic.messages import compose
from agent.features.alerts.settings import AlertsSection, ReceiverSection
from agent.foundation.errors import Busy, Malformed, Refused, Unreachable
from agent.foundation.ids import SiteId, short
from agent.wire.messagepack_codec import pack
from agent.wire.origin import Origin
from tests.unit.virtual_time import until

SETTINGS = AlertsSection(
    webhook="https://chat.example.com/hooks/secret",
    mail_to=("ops@example.com",),
    mail_server="mail.example.com:587",
    after_s=0.0,
)
IDS = {name: SiteId(name[0].encode() * 32) for name in ("berlin", "oslo", "paris")}
PLACES = {"berlin": "DE", "oslo": "NO", "paris": "FR"}
DISK = Cause("disk", "the disk fills up", "free some")


class Mesh:
    """Sites that answer each other's questions; ``sends`` are those that send alerts."""

    def __init__(self, *sends: str) -> None:
        self.sends, self.answers, self.away = sends, {}, set()

    def site(self, name: str) -> Any:
        def named(key: SiteId) -> Any:
            found = next(known for known, site in IDS.items() if site == key)
            return SimpleNamespace(claims=SimpleNamespace(name=found, jurisdiction=PLACES[found], cluster=bytes(32)))

        def members() -> dict[SiteId, Any]:
            return {
                IDS[known]: SimpleNamespace(
                    site=IDS[known],
                    state="dead" if known in self.away else "alive",
                    record=SimpleNamespace(sends_alerts=known in self.sends),
                )
                for known in IDS
                if known != name
            }

        identities = SimpleNamespace(get=named, known=named, groups=())
        return SimpleNamespace(
            is_isolated=self.away >= {*IDS} - {name},
            me=IDS[name],
            identity=named(IDS[name]),
            identities=identities,
            swim=SimpleNamespace(members=members),
        )

    def questions(self, name: str) -> Any:
        async def ask(other, question, arguments) -> Any:
            if other in self.away or (other, question) not in self.answers:
                raise Unreachable(f"{other} does not answer")
            return await self.answers[other, question](json.loads(json.dumps(arguments)), short(IDS[name]))

        return SimpleNamespace(ask=ask)

    def add(self, name: str, site: Alerting) -> None:
        self.answers |= {(name, answer.question): answer for answer in site.questions()}


@pytest.fixture
async def store(tmp_path):
    opened = await Store.open(tmp_path / "atoll.db")
    yield opened
    await opened.close()


async def open_alerting(*arguments) -> Alerting:
    site = Alerting(*arguments)
    await site.resume()
    return site


def waiting(site: Alerting) -> list[str]:
    return [message.title for message in site._outbox.waiting]


async def test_what_was_told_and_what_waits_survives_a_restart(store):
    mesh, wrong = Mesh("berlin"), [DISK]

    async def causes():
        return wrong

    async def started():
        return await open_alerting(SETTINGS, mesh.site("berlin"), store, mesh.questions("berlin"), causes)

    site = await started()
    await site.look()
    assert waiting(site) == ["berlin: the disk fills up"]
    site = await started()
    wrong.append(Cause("clock", "the clock is wrong", "set it"))
    await site.look()
    assert waiting(site) == ["berlin: the disk fills up", "berlin: the clock is wrong"]


async def test_one_site_tells_that_another_is_gone_and_the_next_takes_over(tmp_path):
    mesh, sites, stores, wrong = Mesh("berlin", "oslo"), {}, [], []

    async def causes():
        return [*(gone(IDS[name], name) for name in sorted(mesh.away)), *wrong]

    for name in ("berlin", "oslo"):
        stores.append(await Store.open(tmp_path / f"{name}.db"))
        sites[name] = await open_alerting(SETTINGS, mesh.site(name), stores[-1], mesh.questions(name), causes)
        mesh.add(name, sites[name])
    mesh.away = {"paris"}
    for site in (sites["oslo"], sites["berlin"], sites["oslo"]):
        await site.look()
    assert waiting(sites["berlin"]) == ["berlin: site paris does not respond"]
    assert waiting(sites["oslo"]) == []
    mesh.away = {"paris", "berlin"}
    await sites["oslo"].look()
    assert waiting(sites["oslo"]) == ["oslo: site berlin does not respond"]
    wrong.append(Cause("members", "none is heard", ""))
    await sites["oslo"].look()
    assert len(waiting(sites["oslo"])) == 1, "that is no news"
    for store in stores:
        await store.close()


async def test_a_site_that_is_cut_off_says_so_and_not_that_all_others_are_gone(store):
    mesh = Mesh("berlin")
    mesh.away = {"oslo", "paris"}

    async def causes():
        return [gone(IDS["oslo"], "oslo"), Cause("members", "none is heard", "")]

    site = await open_alerting(SETTINGS, mesh.site("berlin"), store, mesh.questions("berlin"), causes)
    await site.look()
    assert waiting(site) == ["berlin: none is heard"]


async def test_messages_are_sent_until_the_server_takes_them(store, monkeypatch):
    sent = []

    async def send(_settings, channel, message, _events, _proxy):
        sent.append((channel, message["state"], message["causes"]))
        return {"is_delivered": channel == "webhook", "problem": "it is full", "mend": ""}

    monkeypatch.setattr(module, "send", send)
    mesh = Mesh("berlin")

    async def causes():
        return [DISK]

    site = await open_alerting(SETTINGS, mesh.site("berlin"), store, mesh.questions("berlin"), causes)
    assert (site.check().severity, site.check().evidence) == (
        "ok",
        "sent to the webhook at chat.example.com, ops@example.com",
    )
    running = module.asyncio.create_task(site.run())
    await until(lambda: not (len(sent) < 2 or site.check().severity == "ok"))
    running.cancel()
    await module.asyncio.gather(running, return_exceptions=True)
    told = [{"text": "the disk fills up", "fix": "free some"}]
    assert sorted(sent) == [("mail", "begun", told), ("webhook", "begun", told)]
    assert site.check().evidence == "1 wait: it is full"
    assert [result["is_delivered"] for result in await site.test()] == [True, False]


async def test_a_site_without_settings_tells_through_one_that_has_them(tmp_path, monkeypatch):
    mesh, wrong = Mesh(), [DISK]

    async def causes():
        return wrong

    async def nothing():
        return []

    async def send(*_):
        return {"is_delivered": False, "problem": "it is full", "mend": ""}

    monkeypatch.setattr(module, "send", send)
    stores = [await Store.open(tmp_path / name) for name in ("paris.db", "berlin.db")]
    paris = await open_alerting(
        AlertsSection(after_s=0.0), mesh.site("paris"), stores[0], mesh.questions("paris"), causes
    )
    await paris.look()
    assert waiting(paris) == [], "there is nobody to tell"
    assert paris.check().evidence == "sent to nobody"
    with pytest.raises(Refused, match=r"has no \[alerts\]"):
        await paris.test()
    berlin = await open_alerting(SETTINGS, mesh.site("berlin"), stores[1], mesh.questions("berlin"), nothing)
    mesh.add("berlin", berlin)
    with pytest.raises(Refused, match="sends no alerts"):
        await paris._relay({}, "berlin")
    mesh.sends = ("berlin",)
    running = module.asyncio.create_task(paris.run())
    await until(lambda: not (not waiting(berlin) or waiting(paris)))
    running.cancel()
    await module.asyncio.gather(running, return_exceptions=True)
    assert waiting(berlin) == ["paris: the disk fills up"]
    assert berlin._outbox.waiting[0].to == ("webhook", "mail")
    for store in stores:
        await store.close()


async def test_one_site_cannot_flood_the_operator(store):
    mesh = Mesh("berlin")
    site = await open_alerting(SETTINGS, mesh.site("berlin"), store, mesh.questions("berlin"), None)
    message = compose([Alert(DISK, is_open=True, at_s=9e9)], "berlin", [])[0]
    given = {"message": pack(message).hex()}
    for _ in range(module.RELAYED_MAX):
        await site._relay(given, short(IDS["paris"]))
    with pytest.raises(Busy, match="too many messages"):
        await site._relay(given, short(IDS["paris"]))
    await site._relay(given, short(IDS["oslo"]))
    assert {queued.site for queued in site._outbox.waiting} == {"paris", "oslo"}
    assert max(queued.at_s for queued in site._outbox.waiting) < 9e9
    for nonsense in ("xx", "", "90", 7):
        with pytest.raises(Malformed):
            await site._relay({"message": nonsense}, "another")


async def test_the_message_of_a_site_whose_clock_is_days_behind_is_not_dropped_as_old(store):
    mesh = Mesh("berlin")
    site = await open_alerting(SETTINGS, mesh.site("berlin"), store, mesh.questions("berlin"), list)
    (message,) = compose([Alert(DISK, is_open=True, at_s=1e9)], "paris", ["site"])
    await site._relay({"message": pack(message).hex()}, short(IDS["paris"]))
    assert site._outbox.next("webhook", 0.0, module.wall_s()) is not None


async def test_a_defect_does_not_stop_the_site(store, monkeypatch):
    async def send(*_):
        raise KeyError("x")

    async def causes():
        return [DISK]

    monkeypatch.setattr(module, "send", send)
    mesh = Mesh("berlin")
    site = await open_alerting(SETTINGS, mesh.site("berlin"), store, mesh.questions("berlin"), causes)
    running = module.asyncio.create_task(site.run())
    await until(lambda: site.check().severity != "ok")
    assert not running.done()
    running.cancel()
    await module.asyncio.gather(running, return_exceptions=True)
    assert "a defect in the agent" in site.check().evidence


async def test_a_message_that_waits_goes_to_the_receiver_of_new_settings(store, monkeypatch):
    sent = []

    async def send(_settings, channel, message, _events, _proxy):
        sent.append((channel, message["title"]))
        return {"is_delivered": channel != "webhook", "problem": "it is gone", "mend": ""}

    async def causes():
        return [DISK]

    monkeypatch.setattr(module, "send", send)
    mesh, before = Mesh("berlin"), AlertsSection(webhook="https://chat.example.com", after_s=0.0)
    site = await open_alerting(before, mesh.site("berlin"), store, mesh.questions("berlin"), causes)
    running = module.asyncio.create_task(site.run())
    await until(lambda: site.check().severity == "problem")
    site.reconfigure(AlertsSection(receivers={"chat": ReceiverSection("slack")}))
    await until(lambda: not waiting(site))
    assert sent == [(channel, "berlin: the disk fills up") for channel in ("webhook", "receiver chat")]
    assert (site.check().severity, site.check().evidence) == ("ok", "sent to chat (slack)")
    running.cancel()
    await module.asyncio.gather(running, return_exceptions=True)


async def test_alertmanager_hears_again_of_what_lasts_also_from_a_site_that_took_over(tmp_path, monkeypatch):
    mesh, sites, stores, repeats = Mesh("berlin", "oslo"), {}, [], []
    to_alertmanager = AlertsSection(after_s=0.0, receivers={"am": ReceiverSection("alertmanager")})

    async def send(_settings, _channel, _message, events, _proxy):
        repeats.append([(event["site"], event["key"], event["state"]) for event in events])
        return {"is_delivered": len(repeats) == 1, "problem": "it is down", "mend": ""}

    async def causes():
        return [DISK]

    monkeypatch.setattr(module, "send", send)
    for name in IDS:
        stores.append(await Store.open(tmp_path / f"{name}.db"))
        settings = AlertsSection(after_s=0.0) if name == "paris" else to_alertmanager
        sites[name] = await open_alerting(settings, mesh.site(name), stores[-1], mesh.questions(name), causes)
        mesh.add(name, sites[name])
    paris, oslo = sites["paris"], sites["oslo"]
    await paris.look()
    (message,) = paris._outbox.waiting
    assert (await paris._send("site", message))["is_delivered"]
    paris._outbox.delivered(message, "site")
    await paris._repeat("site")
    await oslo._repeat("receiver am")
    assert repeats == []
    mesh.away = {"berlin"}
    await paris._repeat("site")
    for _ in range(2):
        await oslo._repeat("receiver am")
    assert repeats == [[("paris", "disk", "begun")]], "the next one is not due"
    oslo._repeat_at.clear()
    await oslo._repeat("receiver am")
    assert (oslo.check().severity, oslo.check().evidence) == ("problem", "open alerts cannot be repeated: it is down")
    for store in stores:
        await store.close()


async def test_a_site_cannot_resolve_an_alert_about_another(store, monkeypatch):
    sent = []

    async def send(_settings, _channel, _message, events, _proxy):
        sent.extend(event["site"] for event in events)

    monkeypatch.setattr(module, "send", send)
    mesh = Mesh("berlin")
    site = await open_alerting(SETTINGS, mesh.site("berlin"), store, mesh.questions("berlin"), list)
    (over,) = compose([Alert(gone(IDS["oslo"], "oslo"), is_open=False, at_s=1.0)], "berlin", ["site"])
    await site._relay({"message": pack(over).hex()}, short(IDS["paris"]))
    for message in (over, *site._outbox.waiting):
        await site._send("webhook", message)
    assert sent == ["", "paris"]


def test_a_webhooks_address_is_a_secret():
    assert receiver(SETTINGS, "webhook") == "the webhook at chat.example.com"


@pytest.mark.parametrize(
    ("origin", "deliverers"),
    [(Origin("source", "bed", ("FR", "NO")), ["oslo"]), (Origin("dataset", "visits", has_floor=True), [])],
)
async def test_an_alert_about_data_passes_only_through_a_site_that_may_get_it(store, origin, deliverers):
    mesh, questions = Mesh("berlin", "oslo"), SimpleNamespace(ask=AsyncMock(return_value={}))
    causes = AsyncMock(return_value=[Cause("drift", "it drifts", "", origins=(origin,))])
    paris = await open_alerting(SETTINGS, mesh.site("paris"), store, questions, causes)
    await paris.look()
    paris.reconfigure(AlertsSection())  # the message waits already
    await paris._hand_over(*paris._outbox.waiting)
    await paris._confirm()
    assert [call.args[0] for call in questions.ask.call_args_list] == 2 * deliverers
    assert bool(paris.check_reach([origin])) == (not deliverers)
