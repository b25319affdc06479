"""Rollouts in the admin API, and their metric."""

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

from agent.daemon.models.rollout_status import AdminRollouts, add_reasons, add_verdicts
from agent.foundation.ids import SiteId
from agent.logic.catalog.rollout import RolloutPeer, RolloutState, SiteRollout, in_order, rollout_id
from agent.logic.site.site import Site
from agent.wire.answers.rollouts import ModelRollout
from agent.wire.answers.waves import WaveSite
from agent.wire.catalog_documents import Deployment, Rollout
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Comparison, FailedCheck, RolloutProgress, Stage
from agent.wire.model_kinds import CODE, UPSTREAM

OTHER, ME = in_order("m:2", [SiteId(b"a" * 32), SiteId(b"b" * 32)])
WANTED = Deployment("m", "2", (), rollout=Rollout("1", 1, (50.0,), observe_s=5.0))
ID = rollout_id(WANTED)


@dataclass
class Known:
    """Stands in for the site's rollouts."""

    parts: dict[str, SiteRollout] = field(default_factory=dict)
    others: dict[SiteId, RolloutPeer] = field(default_factory=dict)

    deployed = SimpleNamespace(deployment={WANTED.model: WANTED}.get)

    def running(self) -> list[Deployment]:
        return [WANTED]

    def model(self, *_):
        return None

    def is_held_despite_older(self, _):
        return False

    def reports(self, deployment):
        return [peer.trial for peer in self.peers(deployment).values() if peer.trial]

    def peers(self, _: Deployment) -> dict[SiteId, RolloutPeer]:
        return self.others

    def part_in(self, deployment: Deployment) -> SiteRollout | None:
        return self.parts.get(deployment.model)


def admin(stage: Stage | None, told: RolloutProgress | None, reason: str = "") -> AdminRollouts:
    known = Known(others={OTHER: RolloutPeer(OTHER, "paris", "alive", told)})
    if stage is not None:
        known.parts["m"] = SiteRollout(ME, ID, "m:2", RolloutState(stage, reason=reason))
    claims = SimpleNamespace(claims=SimpleNamespace(name="berlin"))
    site = SimpleNamespace(
        site_blobs=SimpleNamespace(rollouts=known),
        identity=claims,
        site_models=SimpleNamespace(items={}),
        swim=SimpleNamespace(members=dict),
    )
    return AdminRollouts(cast("Site", site))


def row(of: AdminRollouts) -> dict[str, Any]:
    (found,) = of.rollouts("m")
    return found


def test_each_wave_shows_what_its_sites_tell() -> None:
    found = row(admin(Stage.WAITING, RolloutProgress(ID, Stage.TRYING, 64, 2, 16)))
    assert found["waves"] == [
        [
            {
                "name": "paris",
                "presence": "alive",
                "stage": "trying",
                "requests": 64,
                "errors": 2,
                "p99_ms": 16,
                "gate": "",
                "measured": [],
            }
        ],
        [
            {
                "name": "berlin",
                "presence": "this site",
                "stage": "waiting",
                "requests": 0,
                "errors": 0,
                "p99_ms": 0,
                "gate": "",
                "measured": [],
            }
        ],
    ]
    assert found["terms"]["observe_s"] == 5.0
    assert (found["established"], found["is_stopped"]) == ("1", False)


def test_a_version_is_established_once_its_rollout_has_ended() -> None:
    assert row(admin(Stage.ENDED, None))["established"] == "2"
    assert row(admin(None, RolloutProgress(ID, Stage.ENDED)))["established"] == "2"
    assert row(admin(Stage.ENDED, RolloutProgress(ID, Stage.FAILED)))["established"] == "1"


def test_a_failure_is_told_with_its_gate_and_reason() -> None:
    found = row(admin(Stage.STOPPED, RolloutProgress(ID, Stage.FAILED, gate=FailedCheck.ERRORS), "at paris ..."))
    assert found["is_stopped"]
    assert found["waves"][0][0]["gate"] == "errors"
    assert found["here"] == {
        "stage": "stopped",
        "reason": "at paris ...",
        "waiting": "",
        "requests": 0,
        "errors": 0,
        "p99_ms": 0.0,
        "patience_left_s": None,
    }


def test_a_site_that_is_not_meant_says_so_and_other_models_are_left_out() -> None:
    assert row(admin(None, None))["here"]["stage"] == "outside"
    assert admin(None, None).rollouts("another") == []


def test_the_metric_names_the_stage() -> None:
    assert (
        'atoll_rollout_stage{model="m",version="2",stage="passed"} 1'
        in admin(Stage.PASSED, None).metrics().splitlines()
    )


async def test_withheld_verdicts_are_asked_of_the_sites_that_are_there():
    async def ask(name, *_):
        return {"m:2": None if name == "bound" else "declined"}

    presences = {"paris": "alive", "bound": "alive", "off": "away"}
    wave = [WaveSite(name=name, presence=presence, stage="withheld") for name, presence in presences.items()]
    rollout = ModelRollout(model="m", version="2", waves=[wave])
    await add_verdicts([rollout], SimpleNamespace(ask=ask))
    assert rollout["unanswered"] == [{"reason": "silent", "why": "it is offline", "sites": ["off"]}]
    assert [site["stage"] for site in wave] == ["declined", "withheld", "withheld"]


async def test_a_site_tells_why_it_cannot_try_a_version_but_not_its_verdict():
    paris = admin(Stage.UNABLE, None)

    async def seen_from_hub():
        found = row(admin(None, RolloutProgress(ID, Stage.UNABLE)))
        await add_reasons([found], SimpleNamespace(ask=lambda *_: paris.reasons({}, "hub")))
        return found["waves"][0][0].get("reason")

    part = paris._site.site_blobs.rollouts.parts["m"]
    part.why_waiting = "it keeps version 1"
    assert await seen_from_hub() == "it keeps version 1"
    part.comparison = Comparison.NOT_BETTER
    assert await seen_from_hub() is None
    items = paris._site.site_models.items
    key = model_key("m", "2")
    items[key] = SimpleNamespace(
        is_forbidden=False, stage="loading", reason="no server", version=SimpleNamespace(kind=UPSTREAM)
    )
    assert await seen_from_hub() == "no server"
    items[key] = SimpleNamespace(is_forbidden=True, reason="not approved", version=SimpleNamespace(kind=CODE))
    assert await seen_from_hub() == row(paris)["here"]["waiting"] == "not approved"
