"""Models at one site: fetched, loaded, refused, quarantined and retried."""

from dataclasses import replace

from packaging.tags import Tag

from agent.foundation.database_write_requests import Delete
from agent.foundation.ids import Digest
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.bundles.locked_wheels import Wheel
from agent.logic.federation.state.events import ReadBlob
from agent.logic.site.code_permission import CodePermission
from agent.logic.site.models.lifecycle import CRASHES_MAX, SiteModels
from agent.logic.site.site_events_and_effects import LoadModel, LogMessage, Persist, UnloadModel
from agent.logic.site.transfer_hours import DAY_S, TransferHours
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import model_key

KEY = model_key("m", "1")


def version(number: str = "1", digest: bytes = b"\1") -> ModelVersion:
    return ModelVersion("m", number, Digest(digest * 32), 10, "onnx", ())


class Place:
    def __init__(self, crashes: dict[bytes, int] | None = None) -> None:
        self.held: set[Digest] = set()
        self.fetched: list[ModelVersion] = []
        self.site_models = SiteModels(self.held.__contains__, self.fetched.append, crashes or {})


def loading() -> Place:
    place = Place()
    place.held.add(version().manifest)
    place.site_models.worker_up(0)
    assert place.site_models.want([version()], 0) == [LoadModel(KEY, version())]
    return place


def test_a_model_is_fetched_once_and_loaded_when_it_is_here_and_a_worker_is() -> None:
    place = Place()
    assert place.site_models.want([version()], 0) == []
    place.site_models.advance(1)
    assert place.fetched == [version()]
    place.held.add(version().manifest)
    assert place.site_models.advance(1) == []
    assert place.site_models.worker_up(1) == [LoadModel(KEY, version())]


def test_over_a_paid_link_a_model_is_fetched_at_night_unless_the_operator_asks_for_it():
    held, fetched = set(), []
    models = SiteModels(held.__contains__, fetched.append, {}, transfers=TransferHours("22:00-06:00"))
    noon, night = 12 * 3600, 22 * 3600
    models.want([version()], noon)
    assert not fetched
    assert models.wake_at() == night
    assert "atoll model load m:1 fetches it now" in models.items[KEY].reason
    models.advance(night)
    assert fetched == [version()]
    assert models.items[KEY].reason == "being fetched"

    other = model_key("m", "2")
    models.retry(other)
    models.want([version(), version("2", b"\2")], noon + DAY_S)
    assert fetched == [version(), version("2", b"\2")]


def test_a_paused_download_is_no_failure_and_goes_on_the_next_night():
    fetched, digest, morning = [], version().manifest, 6 * 3600
    models = SiteModels(lambda _: False, fetched.append, {}, transfers=TransferHours("22:00-06:00"))
    models.want([version()], morning - 60)
    assert not models.must_pause(digest, morning - 1)
    assert models.must_pause(digest, morning)
    models.fetch_failed(digest, "paused", morning)
    assert (models.items[KEY].failures, models.wake_at()) == (0, 22 * 3600)
    assert models.items[KEY].reason.startswith("waits for 22:00-06:00")
    models.retry(KEY)
    assert not models.must_pause(digest, morning)


def test_a_model_of_two_files_is_loaded_when_both_are_here_and_is_another_with_other_weights() -> None:
    place, two = Place(), replace(version(), weights=b"\2" * 32)
    place.site_models.worker_up(0)
    place.held.add(two.manifest)
    assert place.site_models.want([two], 0) == []
    place.held.add(two.blobs[1])
    assert place.site_models.advance(1) == [LoadModel(KEY, two)]
    assert place.site_models.damaged(two.blobs[1])
    retrained = replace(two, weights=b"\3" * 32)
    assert place.site_models.want([retrained], 2) == []
    assert place.fetched[-1] == retrained


def test_a_failed_fetch_is_repeated_with_its_reason_kept() -> None:
    place = Place()
    place.site_models.want([version()], 0)
    for failures in range(1, 4):
        place.site_models.fetch_failed(version().manifest, "all are asleep", 0)
        assert "all are asleep" in place.site_models.items[KEY].reason
        place.site_models.advance(place.site_models.wake_at())
        assert len(place.fetched) == failures + 1


def test_a_refused_model_stays_refused_until_its_bytes_change() -> None:
    place = loading()
    place.site_models.failed(KEY, "no such operator", is_crash=False)
    place.site_models.worker_down("killed", {KEY}, 1, is_any_up=False)
    assert place.site_models.worker_up(1) == []
    other = version(digest=b"\2")
    place.held.add(other.manifest)
    assert place.site_models.want([other], 2) == [LoadModel(KEY, other)]


def test_a_model_that_crashes_the_worker_is_counted_durably_and_quarantined() -> None:
    place = loading()
    for count in range(1, CRASHES_MAX + 1):
        effects = place.site_models.failed(KEY, "SIGSEGV", is_crash=True)
        (persist,) = [effect for effect in effects if isinstance(effect, Persist)]
        assert persist.writes[0].row["crashes"] == count
        place.site_models.worker_down("SIGSEGV", {KEY}, count, is_any_up=False)
        place.site_models.worker_up(count)
    assert place.site_models.items[KEY].stage == "refused"
    after_restart = Place({KEY: CRASHES_MAX})
    after_restart.held.add(version().manifest)
    after_restart.site_models.want([version()], 0)
    assert after_restart.site_models.worker_up(0) == []
    assert "quarantined" in after_restart.site_models.items[KEY].reason


def test_a_worker_that_is_gone_takes_its_sessions_with_it() -> None:
    place = loading()
    (noted,) = place.site_models.ready(KEY, ("CPU",), "{}", 5)
    assert isinstance(noted, LogMessage)
    assert place.site_models.worker_down("killed", {KEY}, 1, is_any_up=False) == []
    assert (place.site_models.items[KEY].stage, place.site_models.items[KEY].reason) == ("held", "killed")
    assert place.site_models.worker_up(1) == [LoadModel(KEY, version())]


def test_what_another_worker_holds_stays_ready_and_what_is_lost_goes_to_one_that_is_up() -> None:
    place = loading()
    place.site_models.ready(KEY, ("CPU",), "{}", 5)
    assert place.site_models.worker_down("killed", (), 1, is_any_up=True) == []
    assert place.site_models.items[KEY].stage == "ready"
    assert place.site_models.worker_down("killed", {KEY}, 1, is_any_up=True) == [LoadModel(KEY, version())]


def test_a_model_that_crashes_one_worker_after_the_other_is_taken_from_those_that_hold_it() -> None:
    place = loading()
    place.site_models.ready(KEY, ("CPU",), "{}", 5)
    for _ in range(CRASHES_MAX - 1):
        effects = place.site_models.failed(KEY, "SIGSEGV", is_crash=True)
        assert UnloadModel(KEY) not in effects
        assert place.site_models.items[KEY].stage == "ready"
    assert UnloadModel(KEY) in place.site_models.failed(KEY, "SIGSEGV", is_crash=True)
    assert place.site_models.advance(1) == []
    assert "quarantined" in place.site_models.items[KEY].reason


def test_what_is_no_longer_wanted_is_unloaded_even_if_it_became_ready_meanwhile() -> None:
    place = loading()
    assert place.site_models.want([], 1) == [UnloadModel(KEY)]
    assert place.site_models.ready(KEY, ("CPU",), "{}", 5) == [UnloadModel(KEY)]
    assert place.site_models.failed(KEY, "x", is_crash=True) == []


def test_a_quarantined_model_that_is_released_is_tried_again_and_its_crashes_are_forgotten() -> None:
    place = Place({KEY: CRASHES_MAX})
    place.held.add(version().manifest)
    place.site_models.worker_up(0)
    assert place.site_models.want([version()], 0) == []
    assert "atoll model release m:1" in place.site_models.items[KEY].reason
    assert place.site_models.release(KEY, 1) == [Persist((Delete("models", (KEY,)),)), LoadModel(KEY, version())]
    for _ in range(CRASHES_MAX - 1):
        place.site_models.failed(KEY, "killed", is_crash=True)
        assert place.site_models.worker_down("killed", {KEY}, 2, is_any_up=True) == [LoadModel(KEY, version())]


def test_releasing_a_model_that_is_well_or_unknown_changes_nothing() -> None:
    place = loading()
    place.site_models.ready(KEY, ("CPUExecutionProvider",), "{}", 5)
    assert place.site_models.release(KEY, 1) == []
    assert place.site_models.items[KEY].stage == "ready"
    assert place.site_models.release(b"unknown!", 1) == []


def test_a_damaged_file_is_fetched_again_before_it_is_loaded() -> None:
    place = loading()
    place.held.clear()
    assert place.site_models.damaged(version().manifest)
    assert place.site_models.items[KEY].stage == "fetching"
    assert "damaged" in place.site_models.items[KEY].reason
    assert place.site_models.advance(1) == []
    assert place.fetched == [version()]
    place.site_models.fetch_failed(version().manifest, "no living site is known to have it", 1)
    assert "atoll model push FILE --name m --version 1" in place.site_models.items[KEY].reason
    place.held.add(version().manifest)
    assert place.site_models.advance(2) == [LoadModel(KEY, version())]


def test_a_refused_model_is_tried_again_when_its_damaged_file_is_replaced() -> None:
    place = loading()
    place.site_models.failed(KEY, "it cannot be loaded", is_crash=False)
    place.held.clear()
    assert place.site_models.damaged(version().manifest)
    place.site_models.advance(1)
    place.held.add(version().manifest)
    assert place.site_models.advance(2) == [LoadModel(KEY, version())]


def test_a_model_that_a_worker_has_whole_goes_on_while_its_damaged_file_is_fetched() -> None:
    place = loading()
    place.site_models.ready(KEY, ("CPU",), "{}", 5)
    place.held.clear()
    place.site_models.damaged(version().manifest)
    place.site_models.advance(1)
    assert (place.site_models.items[KEY].stage, place.fetched) == ("ready", [version()])
    place.held.add(version().manifest)
    assert place.site_models.advance(2) == [LoadModel(KEY, version())], "workers open the mended file"
    assert place.site_models.items[KEY].reason == ""


def test_others_are_told_once_that_a_model_does_not_come() -> None:
    for weights in (b"", b"\2" * 32):
        place, told = Place(), list[list[bool]]()
        one = replace(version(), weights=weights)
        place.site_models.want([one], 0)
        for _ in range(6):
            told.append([place.site_models.fetch_failed(file, "the disk is full", 0) for file in one.blobs])
            place.site_models.advance(place.site_models.wake_at())
        assert [any(some) for some in told] == [False, False, False, True, False, False]
        assert place.site_models.items[KEY].is_stuck


def test_room_that_is_made_while_a_fetch_fails_is_used_soon() -> None:
    place = Place()
    place.site_models.want([version()], 0.0)
    for now in range(1, 9):
        place.site_models.fetch_failed(version().manifest, "the disk is full", float(now))
        place.site_models.advance(100.0 * now)
    place.site_models.retry_soon(900.0)
    place.site_models.fetch_failed(version().manifest, "the disk is full", 900.0)
    assert place.site_models.wake_at() < 901.0


def test_code_is_served_without_a_model_worker_from_its_approval_until_that_is_revoked() -> None:
    code = replace(version(), is_code=True)
    digest = code.manifest
    permission = CodePermission({}, {"numpy": "2.4"}.get)
    models = SiteModels({digest}.__contains__, lambda _: None, {}, permission=permission)
    read, noted = models.want([code], 0)
    assert read == ReadBlob(digest, is_start=True)
    assert isinstance(noted, LogMessage)
    assert "atoll code approve" in noted.text
    item = models.items[KEY]
    assert (item.stage, item.is_forbidden) == ("refused", True)
    permission.decide(digest, 1.0, is_approved=True)
    assert models.code_decided(digest, 1) == []
    assert (item.stage, item.reason) == ("held", "its code is being read")
    permission.read(digest, CodeBundle("a.py", (SourceFile("a.py", b""),), ("numpy",)).packed())
    assert models.code_decided(digest, 2) == [LoadModel(KEY, code)]
    models.ready(KEY, ("python",), "{}", 5)
    assert models.worker_down("killed", (), 3, is_any_up=False) == []
    permission.decide(digest, 1.0, is_approved=False)
    assert models.code_decided(digest, 3)[0] == UnloadModel(KEY, is_at_once=True)
    assert item.stage == "refused"


def test_code_whose_packages_are_missing_is_refused_with_their_names() -> None:
    code = replace(version(), is_code=True)
    permission = CodePermission({code.manifest: 1.0}, {}.get)
    models = SiteModels({code.manifest}.__contains__, lambda _: None, {}, permission=permission)
    models.want([code], 0)
    needs = CodeBundle("a.py", (SourceFile("a.py", b""),), ("pillow>=11",))
    permission.read(code.manifest, needs.packed())
    models.code_decided(code.manifest, 1)
    item = models.items[KEY]
    assert (item.stage, item.is_forbidden) == ("refused", False)
    assert item.reason == "this site lacks the package pillow>=11"


def test_the_packages_that_code_brings_are_fetched_only_where_they_are_missing() -> None:
    code = replace(version(), is_code=True, weights=b"\2" * 32)
    wheel = Wheel("tool-1.0-py3-none-any.whl", 1, bytes(32))
    content = CodeBundle("a.py", (SourceFile("a.py", b""),), ("tool==1.0",), wheels=(wheel,))
    for installed in ("1.0", "0.9"):
        permission = CodePermission({code.manifest: 1.0}, {"tool": installed}.get, tags=[Tag("py3", "none", "any")])
        held, fetched = set(), []
        models = SiteModels(
            held.__contains__,
            lambda wanted: fetched.append(models.needed(wanted)),  # noqa: B023
            {},
            permission=permission,
        )
        models.want([code], 0)
        held.add(code.manifest)
        assert models.advance(1) == [ReadBlob(code.manifest, is_start=True)]
        permission.read(code.manifest, content.packed())
        found = models.code_decided(code.manifest, 2)
        if installed == "0.9":
            assert found == []
            assert models.items[KEY].reason == "being fetched"
            held.add(code.blobs[1])
            found = models.advance(3)
        assert found[-1] == LoadModel(KEY, code)
        assert fetched == [(code.manifest,), code.blobs][: 1 + (installed == "0.9")]


def test_a_model_that_waits_for_another_one_says_so_while_it_is_being_loaded() -> None:
    models = loading().site_models
    models.delayed(KEY, "no site can answer for 'det'")
    assert (models.items[KEY].stage, models.items[KEY].reason) == ("loading", "no site can answer for 'det'")
    models.ready(KEY, ("python",), "{}", 5)
    models.delayed(KEY, "its server does not answer")
    assert (models.items[KEY].stage, models.items[KEY].reason) == ("loading", "its server does not answer")
