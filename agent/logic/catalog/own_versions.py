"""This site's own version of each model whose rollout has ``better_on`` or follows a job.

Sites accept different candidates, so ``Rollout.previous`` is only where a new site starts. Each site stores the whole
document of its own version, because the catalog or a job may forget a version that most sites have left behind.

After a switch, a site *looks back*: it goes on comparing with the version before, and returns to it if that is better.
With a loss budget, it always looks back at the first version that it has left.
"""

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Protocol

from agent.foundation.database_write_requests import Delete, Put, Write
from agent.foundation.frozen_struct import Struct
from agent.logic.catalog.deployment_site_matching import ModelCatalog
from agent.logic.catalog.rollout import REASON_CHARS_MAX, rollout_id
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.membership_records import Comparison
from agent.wire.messagepack_codec import omitted, pack

OWN_VERSION_KEY = "own version "
"""Start of the keys in the table ``meta``; the model's name follows."""
DECIDED = (Comparison.BETTER, Comparison.NOT_BETTER)
RETURNED = "it has returned to it, because the new one was worse after the switch; see atoll learning status"


class Switch(Struct):
    """The version that this site has left, and the rollout in which it did."""

    rollout: bytes
    previous: ModelVersion


class OwnVersion(Struct):
    """What this site served when a rollout began, and what it has found out about the candidate."""

    rollout: bytes
    served: ModelVersion
    candidate: ModelVersion
    comparison: Comparison = Comparison.UNABLE
    reason: str = ""
    has_passed: bool = False
    """The candidate has passed all gates here, so the next rollout starts from it."""
    switch: Switch | None = omitted(None)
    """The switch to ``chosen``, while the site looks back. It outlasts its rollout."""

    @property
    def chosen(self) -> ModelVersion:
        """The last version that has passed here."""
        return self.candidate if self.has_passed else self.served


class VersionCatalog(ModelCatalog, Protocol):
    """See ``trained_versions.DeployedCatalog``."""

    def has_job(self, model: str) -> bool:
        """Whether a job may start the model's next rollout."""

    def is_taken_back(self, version: ModelVersion) -> bool:
        """Whether no site may keep this version."""


class OwnVersions:
    """Follows the rollouts, and says which rows to store."""

    def __init__(self, stored: Iterable[OwnVersion]) -> None:
        """A comparison that was running waits until it is reported again: the consent may have been withdrawn."""
        self._stored = {version.served.name: version for version in stored}
        self.by_model = {
            model: version
            if version.comparison in DECIDED
            else replace(version, comparison=Comparison.UNABLE, reason="")
            for model, version in self._stored.items()
        }

    def of(self, deployment: Deployment) -> OwnVersion | None:
        """The entry for the deployment's current rollout."""
        own = self.by_model.get(deployment.model)
        return own if own is not None and deployment.rollout and own.rollout == rollout_id(deployment) else None

    def versions(self) -> list[ModelVersion]:
        """The versions that this site serves, or would go back to."""
        return [own.served for own in self.by_model.values()] + self.looked_back_at()

    def looked_back_at(self) -> list[ModelVersion]:
        """The versions that this site has left, and still compares with their successors."""
        return [own.switch.previous for own in self.by_model.values() if own.switch]

    def served_before(self, deployment: Deployment) -> ModelVersion | None:
        """The version that serves here until the deployment's has passed; None: the rollout's ``previous``."""
        if (own := self.by_model.get(deployment.model)) is None:
            return None
        return own.candidate if own.has_passed and own is not self.of(deployment) else own.served

    def begin(self, deployment: Deployment, catalog: VersionCatalog, start: str) -> None:
        """Make the entry for a rollout, unless it exists or this site has the version that all have.

        ``start``: the version for a site that has none of its own.
        """
        terms, model = deployment.rollout, deployment.model
        assert terms is not None
        self._drop_taken_back(model, start, catalog)
        if not terms.better_on:
            self.stay(model)
        if self.of(deployment) is not None:
            return
        served = self.served_before(deployment) or catalog.model(model, start)
        if served is None or (candidate := catalog.model(model, deployment.version)) is None:
            return
        if not (terms.better_on or catalog.has_job(model)) and served.version == terms.previous:
            self.by_model.pop(model, None)
            return
        comparison = Comparison.BETTER if served.version == candidate.version else Comparison.UNABLE
        switch = self.by_model[model].switch if model in self.by_model else None
        if switch and switch.previous.version == candidate.version:
            switch = None  # this rollout compares the same two
        self.by_model[model] = OwnVersion(rollout_id(deployment), served, candidate, comparison, switch=switch)

    def _drop_taken_back(self, model: str, previous: str, catalog: VersionCatalog) -> None:
        if (own := self.by_model.get(model)) is None:
            return
        if own.switch and any(map(catalog.is_taken_back, (own.switch.previous, own.chosen))):
            own = replace(own, switch=None)
        if catalog.is_taken_back(own.candidate):
            own = replace(own, has_passed=False)
        if catalog.is_taken_back(own.served):
            own = replace(own, served=catalog.model(model, previous) or own.served)
        self.by_model[model] = own

    def forget(self, model: str) -> None:
        """Start again as a new site does."""
        del self.by_model[model]

    def compared(self, model: str, rollout: bytes, comparison: Comparison, reason: str) -> None:
        """Note how far a comparison is. A decision is final, and news of an earlier rollout is ignored."""
        own = self.by_model.get(model)
        if own is not None and own.rollout == rollout and own.comparison not in DECIDED:
            self.by_model[model] = replace(own, comparison=comparison, reason=reason[:REASON_CHARS_MAX])

    def note_stage(self, deployment: Deployment, *, has_passed: bool, was_compared: bool) -> None:
        """Note whether the candidate has passed the other gates too."""
        if (own := self.of(deployment)) is None or own.has_passed == has_passed:
            return
        if own.served.version != own.candidate.version:
            switch = Switch(own.rollout, own.served) if has_passed and was_compared else None
            if own.switch and deployment.rollout and deployment.rollout.loss_budget:
                first, chosen = own.switch.previous, own.candidate if has_passed else own.served
                switch = None if first.version == chosen.version else Switch(own.rollout, first)
            own = replace(own, switch=switch)
        self.by_model[deployment.model] = replace(own, has_passed=has_passed)

    def stay(self, model: str) -> None:
        """Stop looking back."""
        if (own := self.by_model.get(model)) is not None and own.switch:
            self.by_model[model] = replace(own, switch=None)

    def go_back(self, model: str) -> None:
        """Undo the last switch. A newer candidate that was not declined must now beat the previous version."""
        own = self.by_model[model]
        assert own.switch is not None
        previous = own.switch.previous
        if own.candidate.version == own.chosen.version:
            own = replace(own, comparison=Comparison.NOT_BETTER, reason=RETURNED)
        elif own.comparison is not Comparison.NOT_BETTER:
            own = replace(own, comparison=Comparison.RUNNING)
        self.by_model[model] = replace(own, served=previous, has_passed=False, switch=None)

    def take_writes(self, running: Collection[str]) -> list[Write]:
        """Return the changed rows. Models that are not in ``running`` have one version at all sites again."""
        self.by_model = {model: version for model, version in self.by_model.items() if model in running}
        before, self._stored = self._stored, dict(self.by_model)
        writes: list[Write] = [
            Delete("meta", (OWN_VERSION_KEY + name,)) for name in before if name not in self.by_model
        ]
        for model, own in self.by_model.items():
            if before.get(model) != own:
                writes.append(Put("meta", {"key": OWN_VERSION_KEY + model, "value": pack(own)}))
        return writes
