"""Sites with the real machine and the real rules, which see each other's records unless they are cut off."""

from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256
from types import SimpleNamespace

import pytest

from agent.config.layers import layered, parse_own
from agent.config.protections import protected
from agent.features.fleet_settings.daemon.rollout_driver import judge, stage_word
from agent.features.fleet_settings.logic.settings_rollout import Health, SettingsRollouts, SiteView
from agent.logic.catalog.rollout_checks import RequestCounts
from agent.logic.catalog.settings_documents import attempt_id, with_waiver
from agent.logic.identity.claims import Claims
from agent.logic.membership.member import Member
from agent.logic.upgrades.model_requests import RequestsByModel
from agent.logic.upgrades.settings_state import SettingsState, at_start, packed_progress, reported, to_start_with
from agent.wire.capability_levels import OWN_LEVEL
from agent.wire.limits import SETTINGS_PER_SITE_MAX
from agent.wire.membership_records import Condition, Endpoint, Feature, SiteRecord
from agent.wire.messagepack_codec import pack, unpack
from tests.settings_documents import ADMIN, document, settings

SHOP = '[fleet]\nlabels = ["shop"]\ndelegate = ["*"]\n'
TERMS = "rollout = {observe_s = 4, healthy_s = 60, waves = [5, 50]}\n"
CUTS_OFF = 'network.proxy = "http://127.0.0.1:9"'
FEW_SLOTS = "serving.slots = 2"


class Shop:
    def __init__(self, name: str, file: str) -> None:
        self.id = sha256(name.encode()).digest()
        self.claims = Claims(bytes(32), name, "north", "edge", "DE", (), bytes(32))
        self.own, self.ran_with, self.counts = parse_own(file), set(), RequestCounts()
        self.is_off = False
        self.restart(SettingsState())

    def restart(self, state: SettingsState | None = None) -> None:
        stored = unpack(SettingsState, pack(state or self.machine.state))
        state = to_start_with(at_start(stored))
        self.machine = SettingsRollouts(self.id, state, lambda *change: judge(self.own, *change))
        self.told, self.in_effect = packed_progress(state), None
        self.apply()

    def edit(self, file: str) -> None:
        self.own, self.in_effect = parse_own(file), None
        self.machine.file_changed()

    def apply(self) -> None:
        if self.in_effect != (documents := self.machine.state.in_effect()):
            self.in_effect, self.settings = documents, layered(self.own, documents).settings
            self.ran_with |= {document.values for document in documents}

    @property
    def stage(self) -> str:
        return " ".join(stage_word(outcome.stage, outcome.gate) for outcome in self.machine.state.outcomes)


class Fleet:
    def __init__(self, *files: str) -> None:
        self.sites = [Shop(f"s{n}", file) for n, file in enumerate(files)]
        self.documents, self.admins, self.now = {}, {ADMIN}, 0.0
        self.is_harmed: Callable[[Shop], bool] = lambda _: True
        self.health: Callable[[Shop], Health] = lambda _: Health()

    def publish(self, text: str, name: str = "shops", author: bytes = ADMIN, terms: str = TERMS):
        body = settings(terms + text, name, attempt=int(self.now))
        self.documents[name] = (document(body, int(self.now), author), body)
        return body

    def is_away(self, site: Shop) -> bool:
        return site.is_off or (site.settings.network.proxy is not None and self.is_harmed(site))

    def run(self, seconds: int, until: Callable[[], object] = lambda: False) -> None:
        identities = {other.id: SimpleNamespace(claims=other.claims) for other in self.sites}
        for _ in range(seconds):
            self.now += 1
            away = {other.id for other in self.sites if self.is_away(other)}
            alive = {other.id: member(other, "dead" if other.id in away else "alive") for other in self.sites}
            for site in (other for other in self.sites if not other.is_off):
                members = {key: peer for key, peer in alive.items() if key != site.id}
                if site.id in away:
                    members = {key: replace(peer, state="dead") for key, peer in members.items()}
                view = SiteView(
                    site.claims,
                    site.own.settings.fleet.labels,
                    list(self.documents.values()),
                    self.admins,
                    (),
                    members,
                    identities.get,
                    site.id in away,
                    self.health(site),
                    str,
                    wall_s=self.now,
                )
                site.machine.look(view, self.now)
                if site.id not in away:
                    site.told = site.machine.progress
                site.apply()
            if until():
                return

    def stages(self) -> list[str]:
        return sorted(site.stage for site in self.sites)

    def having(self, stage: str) -> list[Shop]:
        return [site for site in self.sites if site.stage == stage]

    def slots(self) -> set[int]:
        return {site.settings.serving.slots for site in self.sites}


def member(site: Shop, state: str) -> Member:
    record = SiteRecord(
        site.id,
        1,
        1,
        1,
        "alive",
        Endpoint("h", 1, 2),
        0.0,
        1.0,
        (),
        bytes(8),
        features=Feature.SETTINGS,
        settings=site.told,
        level=OWN_LEVEL,
    )
    return Member(site.id, state, record, None, None, 0.0, is_relayed=False)


def rolled_out(count: int = 3) -> Fleet:
    fleet = Fleet(*[SHOP] * count)
    fleet.publish(FEW_SLOTS)
    fleet.run(60, lambda: set(fleet.stages()) == {"ended"})
    assert fleet.slots() == {2}
    return fleet


def test_a_change_goes_through_the_waves() -> None:
    fleet, seen = Fleet(*[SHOP] * 6), []
    fleet.publish(FEW_SLOTS)
    fleet.run(60, lambda: seen.append(sum(bool(site.ran_with) for site in fleet.sites)))
    assert sorted(set(seen)) == [0, 1, 3, 6]
    assert (set(fleet.stages()), fleet.slots()) == ({"ended"}, {2})


def test_a_site_says_that_it_waits_only_briefly_for_those_without_the_label() -> None:
    fleet = Fleet(SHOP, *[""] * 8)
    id_, machine = attempt_id(fleet.publish(f'labels = ["shop"]\n{FEW_SLOTS}')), fleet.sites[0].machine
    fleet.run(10)
    assert "silent for 30 s takes no part" in machine.why_waiting(id_)
    fleet.run(40)
    assert fleet.sites[0].stage == "ended"


@pytest.mark.parametrize("selector", ["", 'labels = ["shop"]'])
def test_a_change_that_cuts_off_the_first_site_is_taken_back_and_reaches_no_other(selector) -> None:
    fleet = rolled_out(4)
    body = fleet.publish(f"{selector}\nserving.slots = 3\n{CUTS_OFF}", terms=TERMS.replace("}", ", patience_s = 1}"))
    fleet.run(90)
    assert fleet.stages() == ["failed", "stopped", "stopped", "stopped"]
    assert [other for other in fleet.sites if body.values in other.ran_with] == fleet.having("failed")
    assert "hears 0 of 3" in fleet.having("failed")[0].machine.state.outcomes[0].reason
    for site in fleet.sites:
        site.restart()
    fleet.having("failed")[0].is_off = True
    fleet.run(45)
    assert fleet.slots() == {2}  # the version before stays


def test_the_next_wave_waits_for_a_site_that_is_cut_off_although_others_have_passed() -> None:
    fleet = Fleet(*[SHOP] * 4)
    fleet.is_harmed = lambda _: False
    fleet.publish(CUTS_OFF, terms=TERMS.replace("5, 50", "50"))
    fleet.run(10, lambda: fleet.having("trying"))
    harmed = fleet.having("trying")[0]
    fleet.is_harmed = lambda site: site is harmed
    fleet.run(90)
    assert fleet.stages() == ["failed", "passed", "stopped", "stopped"]


def test_sites_that_refuse_or_override_a_change_are_no_evidence_for_it() -> None:
    own = f'{SHOP}[network]\nproxy = "http://127.0.0.1:8"'
    fleet = Fleet("", "", "", own, own, SHOP, SHOP)
    fleet.is_harmed = lambda site: site.settings.network.proxy.endswith("9")
    fleet.publish(CUTS_OFF)
    fleet.run(90)
    assert fleet.stages() == ["failed", *["refuses"] * 3, "stopped", *["unchanged"] * 2]


@pytest.mark.parametrize(
    ("worse", "told"),
    [
        (Health({"gateway": "gateway: it ended"}, {b"m": ""}), "gateway"),
        (Health(models={b"m": "m:1 is refused"}), "m:1"),
        (None, "requests failed; 1.00% are allowed; most errors are of m:1"),
    ],
)
def test_a_site_that_becomes_unhealthy_or_fails_requests_goes_back(worse, told) -> None:
    def health(site: Shop) -> Health:
        is_changed = site.settings.serving.slots == 2
        site.counts = site.counts.plus(RequestCounts(50, 10 * is_changed))
        well = Health({"calls": "it never could"}, {b"m": ""}, RequestsByModel({"m:1": site.counts}))
        return worse if is_changed and worse else well

    fleet = Fleet(SHOP, SHOP)
    fleet.health = health
    fleet.publish(FEW_SLOTS)
    fleet.run(80)
    assert (fleet.stages(), fleet.slots()) == (["failed", "stopped"], {0})
    assert told in fleet.having("failed")[0].machine.state.outcomes[0].reason


def test_what_a_failed_change_tightens_stays_until_an_admin_loosens_it() -> None:
    fleet = Fleet(SHOP, SHOP)

    def trains() -> set[bool]:
        states = (site.machine.state for site in fleet.sites)
        layers = (protected(parse_own(SHOP), state.in_effect(), state) for state in states)
        return {layer.settings.training.enabled for layer in layers}

    fleet.publish(f"{CUTS_OFF}\ntraining.enabled = false")
    fleet.run(1)
    assert (fleet.stages(), trains()) == (["waiting", "waiting"], {False})
    fleet.run(80)
    assert (fleet.stages(), trains()) == (["failed", "stopped"], {False})
    fleet.publish(FEW_SLOTS)
    fleet.run(40)
    assert trains() == {True}


def test_a_problem_from_before_is_not_the_fault_of_a_change() -> None:
    fleet = Fleet(SHOP)
    fleet.health = lambda _: Health({"calls": "it never could"}, {b"m": "m:1 is refused"})
    fleet.publish(FEW_SLOTS)
    fleet.run(15)
    assert fleet.stages() == ["ended"]


def test_a_site_tries_one_change_at_a_time_and_takes_back_only_the_bad_one() -> None:
    fleet = Fleet(SHOP, SHOP, SHOP)
    fleet.publish(CUTS_OFF, "bad")
    fleet.publish(FEW_SLOTS, "good")
    fleet.run(130)
    assert {(site.settings.serving.slots, site.settings.network.proxy) for site in fleet.sites} == {(2, None)}


def test_a_newer_document_ends_the_trial_and_a_pause_begins_none() -> None:
    fleet = rolled_out()
    fleet.publish("serving.slots = 3")
    fleet.run(10, lambda: fleet.having("trying"))
    assert fleet.slots() == {2, 3}
    fleet.publish("serving.slots = 4", terms="rollout = {observe_s = 1, is_paused = true}\n")
    fleet.run(20)
    assert (fleet.stages(), fleet.slots()) == (["waiting"] * 3, {2})


@pytest.mark.parametrize("text", ["is_active = false", f'labels = ["depot"]\n{FEW_SLOTS}', None])
def test_settings_are_removed_in_waves_also_those_of_a_removed_admin(text: str | None) -> None:
    fleet = rolled_out()
    if text is None:
        fleet.admins.clear()
    else:
        fleet.publish(text)
    fleet.run(60, lambda: len(fleet.slots()) > 1)
    assert len(fleet.having("trying")) == 1
    fleet.run(90)
    assert fleet.slots() == {0}
    assert {replace(site.machine.state, with_orphans=None) for site in fleet.sites} == {SettingsState(newest=())}


def test_a_removed_admin_has_no_say_in_how_their_settings_are_removed() -> None:
    fleet = rolled_out()
    _, body = fleet.documents["shops"]
    slow = replace(body, rollout=replace(body.rollout, observe_s=604_800.0, is_paused=True))
    fleet.documents["shops"] = (document(slow, 99), slow)
    fleet.run(2)
    fleet.admins.clear()
    fleet.run(90)
    assert fleet.slots() == {0}


def test_a_site_without_the_label_drops_a_document_although_its_successor_has_failed() -> None:
    fleet = Fleet(SHOP, SHOP)
    for text in (FEW_SLOTS, CUTS_OFF):
        fleet.publish(f'labels = ["shop"]\n{text}')
        fleet.run(75)
    (site,) = fleet.having("stopped")
    site.edit('fleet.delegate = ["*"]')
    fleet.run(30)
    assert (site.settings.serving.slots, fleet.slots()) == (0, {2, 0})


def test_neither_an_older_document_nor_a_lost_catalog_undoes_what_has_passed() -> None:
    fleet = rolled_out()
    older = dict(fleet.documents)
    fleet.publish("serving.slots = 3")
    fleet.run(40)
    for documents in (older, {}):
        fleet.documents = documents
        fleet.run(40)
        assert fleet.slots() == {3}


def test_the_file_decides_anew_when_it_changes() -> None:
    fleet = Fleet("")
    fleet.publish('labels = ["shop"]\nserving.code.allowed = "signers"')
    (site,) = fleet.sites
    for file, stage, allowed in (
        ("", "", "approved"),
        ('fleet.labels = ["shop"]', "refuses", "approved"),
        (SHOP, "ended", "signers"),
        ('fleet.labels = ["shop"]', "refuses", "approved"),
        (SHOP, "unchanged", "signers"),
        ('fleet.delegate = ["*"]', "", "approved"),
    ):
        site.edit(file)
        fleet.run(30)
        assert (site.stage, site.settings.serving.code.allowed) == (stage, allowed)


def test_a_new_site_follows_and_its_failure_stops_nobody() -> None:
    fleet = Fleet(SHOP, SHOP, SHOP)
    fleet.is_harmed = lambda site: site.claims.name == "unlucky"
    fleet.publish(CUTS_OFF)
    fleet.run(40)
    for name in ("unlucky", "next"):
        fleet.sites.append(Shop(name, SHOP))
        fleet.run(75)
    assert fleet.stages() == ["alone", *["ended"] * 4]


def test_documents_that_were_set_aside_are_tried_again_while_a_failed_one_is_not() -> None:
    fleet = rolled_out(2)
    fleet.publish(CUTS_OFF)
    fleet.run(75)
    (site,) = fleet.having("failed")
    site.restart(replace(site.machine.state, unfinished_starts=3))
    assert site.settings.serving.slots == 0
    fleet.run(15)
    assert (site.stage, fleet.slots(), site.machine.state.aside) == ("failed", {2}, ())


def test_documents_beyond_the_limit_are_left_out_and_displace_none() -> None:
    fleet = rolled_out(1)
    for number in range(SETTINGS_PER_SITE_MAX):
        fleet.publish("", f"a{number:02}")
    fleet.run(2)
    assert (fleet.sites[0].machine.surplus, fleet.slots()) == (["a11"], {2})


def test_sites_with_the_same_models_restart_one_after_another() -> None:
    fleet, most = Fleet(SHOP, SHOP, SHOP), []
    since: dict[bytes, float] = {}

    def health(site: Shop) -> Health:
        is_new = site.settings.serving.slots == 2
        is_starting = is_new and fleet.now < since.setdefault(site.id, fleet.now) + 3
        most.append(sum(fleet.now < at + 3 for at in since.values()))
        return Health(models={b"m": "loading" * is_starting})

    fleet.health = health
    fleet.publish(FEW_SLOTS, terms=TERMS.replace("5, 50", "100"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Member, "ready", frozenset({b"m"}))
        fleet.run(40)
    assert (max(most), fleet.slots()) == (1, {2})


WINDOW = 'maintenance = {windows = ["02:00-03:00"], time_zone = "UTC"}\n'


def test_sites_wait_for_their_window_and_then_go_through_the_waves() -> None:
    fleet, seen = Fleet(*[SHOP] * 6), []
    id_ = attempt_id(fleet.publish(WINDOW + FEW_SLOTS))
    fleet.run(40)
    assert all("until Thu 1970-01-01 02:00 UTC" in site.machine.why_waiting(id_) for site in fleet.sites)
    fleet.now = 7195
    fleet.run(80, lambda: seen.append(sum(bool(site.ran_with) for site in fleet.sites)))
    assert (sorted(set(seen)), set(fleet.stages())) == ([0, 1, 3, 6], {"ended"})


def test_a_window_holds_up_neither_other_sites_nor_live_settings_nor_an_urgent_change() -> None:
    fleet = Fleet(SHOP, *[WINDOW + SHOP] * 3)
    body = fleet.publish(FEW_SLOTS)
    fleet.publish("storage.outbox_mib = 7", "live")
    fleet.run(60)
    assert [site.stage for site in fleet.sites] == ["ended ended", *["ended waiting"] * 3]
    body = replace(body, rollout=replace(body.rollout, is_urgent=True))
    fleet.documents["shops"] = (document(body, int(fleet.now), ADMIN), body)
    fleet.run(60)
    assert fleet.slots() == {2}


def test_a_failure_in_one_window_stops_the_sites_that_wait_for_a_later_one() -> None:
    fleet = Fleet(WINDOW + SHOP, SHOP, SHOP, *[WINDOW.replace("02:00-03", "05:00-06") + SHOP] * 2)
    first = fleet.sites[0]
    fleet.health = lambda site: Health({"disk": "it is full"} if site is first and site.in_effect else {})
    fleet.publish(FEW_SLOTS)
    fleet.run(30)
    fleet.now = 3 * 3600 - 40
    fleet.run(110)
    assert [site.stage for site in fleet.sites] == ["failed", "ended", "ended", "stopped", "stopped"]
    assert not first.in_effect, "it goes back although its window has closed"


@pytest.mark.parametrize("is_waived", [False, True])
def test_a_limit_that_the_admin_has_set_holds_a_change_until_it_is_measured_or_waived(is_waived):
    fleet = Fleet(*[SHOP] * 3)
    body = fleet.publish(FEW_SLOTS, terms=TERMS.replace("}", ", p99_ms_max = 50}"))
    fleet.run(100)
    assert fleet.stages() == ["trying", "waiting", "waiting"]
    (first,) = fleet.having("trying")
    assert reported(first.told, attempt_id(body)).is_held
    if is_waived:
        fleet.documents["shops"] = (document(with_waiver(body), 100, ADMIN), with_waiver(body))
    else:
        fleet.health = lambda _: Health(requests=RequestsByModel({"m:1": RequestCounts(100, 0, (100,))}))
    fleet.run(40)
    assert fleet.stages() == ["ended"] * 3
    first.restart()
    assert reported(first.told, attempt_id(body)).measured == (0 if is_waived else Condition.ERRORS | Condition.LATENCY)


@pytest.mark.parametrize(("run_s", "is_orderly"), [(10, True), (22, False)])
def test_a_shop_that_is_often_switched_off_completes_its_observation(run_s, is_orderly, monkeypatch):
    monkeypatch.setattr("agent.logic.upgrades.release_rollout.ReleaseRollout.STORE_EVERY_S_MIN", 20.0)
    fleet = Fleet(SHOP)
    fleet.publish(FEW_SLOTS, terms=f"rollout.observe_s = {5.2 * run_s}\n")
    fleet.run(70, lambda: fleet.having("trying"))
    for _ in range(6):
        assert fleet.stages() == ["trying"]
        fleet.run(run_s)
        if is_orderly:
            fleet.sites[0].machine.stopping()
        fleet.now += 50_000
        fleet.sites[0].restart()
    assert fleet.stages() == ["ended"]


def test_a_model_that_was_failing_before_a_change_does_not_count_against_it():
    def health(site):
        site.counts = site.counts.plus(RequestCounts(5, 5))
        return Health(requests=RequestsByModel({"good:1": RequestCounts(900), "bad:1": site.counts}, ("bad:1",)))

    fleet = Fleet(SHOP, SHOP)
    fleet.health = health
    fleet.publish(FEW_SLOTS)
    fleet.run(60)
    assert fleet.stages() == ["ended"] * 2
