"""Wires the enrolment of other machines, and of this one if it is a copy."""

from dataclasses import dataclass

from agent.daemon.api.roles import View
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.enrolment import overview
from agent.daemon.enrolment.cloned_state import ClonedState
from agent.daemon.enrolment.issuer import EnrolmentIssuer
from agent.daemon.trust.join_server import JoinServer
from agent.logic.site.site_events_and_effects import MeshLeft

VIEWS = [View("add", "Add a site", "enrolment.js", position=61)]


@dataclass(kw_only=True, eq=False, repr=False)
class EnrolmentFeature(Feature):
    """The enrolment feature, with the part that the mesh port uses."""

    issuer: EnrolmentIssuer


async def wire_enrolment(core: Core, joining: JoinServer, state: ClonedState) -> EnrolmentFeature:
    """Call it before the site's machine starts: a copy must not send anything."""

    async def enrol_if_copy() -> None:
        await core.effect_runner.has_left.wait()
        known = map(core.site.state_sync.introduction, core.site.swim.members())
        await state.enrol([introduction for introduction in known if introduction is not None])
        core.lifecycle.restart()

    if state.is_copy:
        core.effect_runner.perform(MeshLeft(core.site.duplicates.stay_out()))
    issuer = EnrolmentIssuer(core.site, joining, core.store, core.questions)
    await issuer.load()
    return EnrolmentFeature(
        views=VIEWS,
        routes=overview.routes(core.site, issuer, core.questions),
        questions=issuer.questions(),
        tasks=[issuer.keep_copying, enrol_if_copy],
        issuer=issuer,
    )
