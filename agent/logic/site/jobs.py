"""Runs the machines of all training jobs at this site.

``SiteJobContext`` tells them what they need to know of members, blobs and settings.
"""

import re
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from difflib import get_close_matches
from fnmatch import fnmatchcase
from random import Random
from types import MappingProxyType

from agent.foundation.database_write_requests import Delete, Put, Write
from agent.foundation.disk_space import DISK_IS_FULL, QUOTA_IS_USED
from agent.foundation.errors import NotFound
from agent.foundation.ids import Digest, JobId, SiteId, short
from agent.foundation.signer_interface import Signer
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.bundles.answer_checks import TENSORS
from agent.logic.catalog.catalog import Catalog
from agent.logic.election.committee_selection import CommitteeCandidate, choose_substitute
from agent.logic.federation.job_state_machine import JobMachine, Restored
from agent.logic.federation.rounds.aggregator_takeover import STILL_READING
from agent.logic.federation.rounds.early_stopping import evaluation_of_result
from agent.logic.federation.rounds.job_protections import NO_PROTECTIONS, JobProtections
from agent.logic.federation.rounds.publication_check import describe_published, find_published_form
from agent.logic.federation.standby import RECOVERY_KEY
from agent.logic.federation.state import effect_queue, tombstone
from agent.logic.federation.state import events as job_events
from agent.logic.federation.state.effect_queue import LivingSites
from agent.logic.federation.state.events import JobEffect, JobEvent, Metrics
from agent.logic.federation.state.job_register_transitions import ServedVersion, length_of
from agent.logic.federation.state.region import RegionContext, RegionPlace, region_of, regional
from agent.logic.federation.state.sum_memory import FORGOTTEN_SUMS, SUM_KEY
from agent.logic.federation.state.tombstone import Tombstone
from agent.logic.identity.certificates import Identity
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.member_addresses import is_hidden, is_reachable
from agent.logic.membership.swim import Swim
from agent.logic.site.code_permission import NOT_ARRIVED, CodePermission
from agent.logic.site.dataset_readers import reader_refusal
from agent.logic.site.mesh.blocked_port_detection import Reachability
from agent.logic.site.mesh.duplicate_identities import DUPLICATE
from agent.logic.site.restored_state import JOBS_KEPT, SiteCapabilities
from agent.logic.site.unreachable_reason_codes import NO_ANSWER
from agent.logic.training.job_spec_fields import terms_digest, with_terms
from agent.logic.training.minimum_privacy import PLAIN_UPDATES_REFUSED, MinimumPrivacy, floor_refusal
from agent.logic.training.recipe_permission import recipe_refusal
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import NO_EXTENSION, Deployment, Job, JobLength, Key, ModelVersion
from agent.wire.documents.kinds import capability_for_job
from agent.wire.documents.shared_dataset import SharedDataset, find_by_index
from agent.wire.membership_records import SiteRecord
from agent.wire.messagepack_codec import pack
from agent.wire.residency_matching import is_within, stays_within

STILL_FETCHES = "this site still fetches"
PREPARING = (NOT_ARRIVED, STILL_READING, STILL_FETCHES)
"""The beginnings of the refusals that end by themselves, once the job's files are here."""
JOBS_MAX = 10_000
"""Far more jobs than a site trains; bounds the memory that signed jobs can use."""
NO_ROOM_CHARS_MAX = 300
"""The refusal must fit into a ``NoticeReply``."""
ID_ENDING = re.compile(r"-[0-9a-f]{8}$")
"""What a job's id has besides its name."""
MISSED_MAX = 64
"""Calls about unknown jobs that are remembered; a job's document is a few seconds behind such a call."""
BEHIND = "this site first catches up with the cluster's settings"
NEW_JOB_S = 30.0
"""A job whose document is older when it arrives may be over already."""
TERMS_KEY = "job_terms "
"""Start of the key of the ``meta`` row with ``Restored.first``; the job's id follows."""


def submitted_s(catalog: Catalog, job: JobId) -> float:
    """The Unix time of a job's submission, or of its last signature if an older site has drafted it; 0: no such job."""
    entry = catalog.get(Key("job", job))
    if entry is None or not isinstance(entry.body, Job):
        return 0.0
    signed_ms = entry.document.stamp.wall_ms
    return min(entry.body.submitted_ms or signed_ms, signed_ms) / 1000


def without_data(dataset: str, known: Collection[str], site: str = "this site") -> str:
    """Say that this site has no such data set, with similar names that it has; empty if it has it.

    For the author of a job only: other sites do not learn the names.
    """
    if dataset in known:
        return ""
    similar = [repr(name) for name in get_close_matches(dataset, known)]
    rather = f", but {' and '.join(similar)}" if similar else ""
    return f"{site} has no dataset '{dataset}'{rather}; the job waits for sites that have bound it"


HIDDEN_SHARE = 1e-9
"""The share of its capacity with which a hidden site stands for election.

It is so small that chance never puts a hidden site before a site that is not hidden.
"""


def _is_listed(job_id: str, allowed: Sequence[str]) -> bool:
    """Whether a setting ``jobs`` has the job's id or name. An id allows only its job, and none that is named so."""
    name = job_id.rpartition("-")[0]
    return any(fnmatchcase(job_id, entry) or (entry == name and not ID_ENDING.search(entry)) for entry in allowed)


class SiteJobContext:
    """What jobs may know of this site and the others; implements ``federation.effect_queue.JobContext``."""

    def __init__(
        self,
        identity: Identity,
        swim: Swim,
        identities: KnownIdentities,
        settings: SiteCapabilities,
        held: set[Digest],
        arriving: set[Digest],
        reachability: Reachability,
        unix_s: Callable[[float], float],
        code: CodePermission,
        signer: Signer,
        catalog: Catalog,
        lost_s: float,
        protections: JobProtections,
        plain_jobs: Collection[JobId],
    ) -> None:
        """``held`` and ``arriving`` are the site's own sets of blobs, which it keeps up to date.

        ``lost_s`` and ``plain_jobs``: see ``StoredState``.
        """
        self._catalog, self.lost_s = catalog, lost_s
        self._protections, self._plain_jobs = protections, plain_jobs
        self.code, self._signer = code, signer
        self._unix_s = unix_s
        self._me, self._identity = identity.site, identity
        self._swim, self._identities, self.settings = swim, identities, settings
        self._held, self._arriving, self._reachability = held, arriving, reachability
        self.is_draining = False
        self.is_double = False
        """True if another process uses this site's key; both could then run the same round."""
        self.resting_because = ""
        """Why this site does not train for a while; empty if it does."""
        self.machines: Mapping[JobId, JobMachine] = {}
        """Those of ``SiteJobs``, which is made later."""
        self.tombstone: Callable[[JobId], Tombstone | None] = lambda _: None
        """That of ``SiteJobs``."""
        self.notice_refusal: Callable[[Job], str] = lambda _: ""
        """Why a job waits so that the operator can stop it; set by the feature ``privacy``."""
        self._no_room: dict[Digest, str] = {}
        self._large: set[Digest] = set()
        """The held blobs that release 0.5 could not read as parameters."""
        """Why files that were submitted with jobs did not fit here, with the figures."""
        self.is_behind = False
        """True while the catalog may have stricter settings than this site runs with."""

    def alive(self) -> Mapping[SiteId, float]:
        """Weight in the election of an aggregator by site id, of the living sites that are not draining."""
        return LivingSites(self._weight_if_alive, lambda: sorted((self._me, *self._swim.members())))

    def _weight_if_alive(self, site: SiteId) -> float | None:
        if site == self._me:
            return None if self.is_draining else _weight(self._swim.record)
        member = self._swim.members().get(site)
        if member is None or member.state not in ("alive", "suspect"):
            return None
        return _weight(member.record) if member.record.status == "alive" else None

    def is_callable(self, site: SiteId) -> bool:
        """Whether the last call got an answer; before the first call, whether UDP works directly or is not needed."""
        if (member := self._swim.members().get(site)) is None:
            return False
        if (called := self._reachability.current_call(member)) is not None:
            return called.cause not in NO_ANSWER
        return not member.is_relayed or is_hidden(member.record) or bool(member.record.homes)

    def link_s(self, site: SiteId) -> float:
        """See ``JobContext``."""
        return self._swim.link_s(site)

    def is_anyone_away(self) -> bool:
        """Whether a dead member may come back; those that left or were revoked do not count."""
        members = self._swim.members().items()
        return any(member.state == "dead" and not self._identities.is_gone(site) for site, member in members)

    def is_held(self, digest: Digest) -> bool:
        """Whether the blob is complete here."""
        return digest in self._held

    def is_arriving(self, digest: Digest) -> bool:
        """See ``JobContext``."""
        return digest in self._arriving

    def note_large(self, digest: Digest) -> None:
        """Remember a blob that ``BlobStored.is_large``, and forget those that are gone."""
        self._large = {digest, *filter(self.is_held, self._large)}

    def fetch_failed(self, digest: Digest, reason: str) -> None:
        """Remember if a job's file found no room, and forget the files of jobs that are gone."""
        needed = {file for machine in self.machines.values() for file in self.needed(machine.job)}
        is_for_room = reason.startswith((DISK_IS_FULL, QUOTA_IS_USED))
        reasons = self._no_room | {digest: reason[:NO_ROOM_CHARS_MAX] if is_for_room else ""}
        self._no_room = {file: why for file, why in reasons.items() if file in needed}

    def refusal(self, job: Job) -> str:
        """Why this site does not train for ``job``; empty if it does."""
        if why := self._access_refusal(job):
            return why
        allowed = self._code_allowed(job, "none")
        reason = self.code.refusal(job, allowed) or self._label_refusal(job)
        if reason == NOT_ARRIVED and self.is_held(Digest(job.code)):
            return STILL_READING
        missing = [] if reason else [digest for digest in self.needed(job) if not self.is_held(digest)]
        if missing:
            names = {
                job.base: "the fixed part of the job's model",
                job.start: "the parameters that the job starts from",
            }
            what = names.get(missing[0], "the job's packages")
            no_room = "" if self.is_arriving(missing[0]) else self._no_room.get(missing[0], "")
            fetching = f"this site has no room for {what}: {no_room}" if no_room else f"{STILL_FETCHES} {what}"
            reason = self.resting_because or fetching
        reason = reason or ("this site is draining" if self.is_draining else self.resting_because)
        return reason or self._loss_refusal(job) or BEHIND * self.is_behind or self.notice_refusal(job)

    def permissions(self, job: Job) -> set[str]:
        """What the operator allows the job here: ``training``, ``data`` and ``code``."""
        allowed = {
            "training": self.settings.can_train,
            "data": not (self._access_refusal(job) or self._label_refusal(job)),
            "code": self.may_run(job),
        }
        return {name for name, is_allowed in allowed.items() if is_allowed}

    def _access_refusal(self, job: Job) -> str:
        return self._protections.refusal(job) or self._operator_refusal(job)

    def _operator_refusal(self, job: Job) -> str:
        if not self.settings.can_train:
            return self.settings.why_not
        if not self.may_hold(job, self._me):
            return f"the job is restricted to {', '.join(job.residency)}"
        if why := self._dataset_refusal(job):
            return why
        is_outside = job.regions and region_of(job, self.region(self._me)) is None
        if is_outside and job.privacy.secure_sum:
            return "this site is in none of the job's regions, so its update would be in no secure aggregation"
        floor = self.settings.dataset_floors.get(job.dataset, MinimumPrivacy())
        person = self.settings.dataset_persons.get(job.dataset, "")
        why = recipe_refusal(job, self.settings.recipe_permissions) or floor_refusal(job, floor, person)
        return why or PLAIN_UPDATES_REFUSED * self._lacks_consent(job)

    def allows_plain_updates(self, job: Job) -> bool | None:
        """Whether this site would train for the job without secure sums; None if it offers the job no data set."""
        if not self.settings.can_train or self._dataset_refusal(job):
            return None
        floor = self.settings.dataset_floors.get(job.dataset, MinimumPrivacy())
        return not (floor.secure_sum or self._lacks_consent(job))

    def _lacks_consent(self, job: Job) -> bool:
        """Whether another site could get a plain update, though the operator has not allowed that."""
        if job.privacy.secure_sum or job.dataset not in self.settings.masked_datasets or job.id in self._plain_jobs:
            return False
        others = (site for site in self._swim.members() if not self.is_gone(site))
        return job.sites_min > 1 or not all(self.is_outside(job, site) for site in others)

    def _dataset_refusal(self, job: Job) -> str:
        if bool(job.shared_name) != bool(job.shared_data):  # no Atoll writes such a job, but a submitter can sign one
            return "the job does not name both a shared dataset and its index"
        if job.shared_name and (why := reader_refusal(self._catalog, job)):
            return why
        patterns = self.settings.shared_jobs if job.shared_name else self.settings.datasets.get(job.dataset)
        if patterns is None:
            return (
                f"no dataset '{job.dataset}' here; bind one with [datasets.{job.dataset}] path = "
                "... in the configuration"
            )
        if _is_listed(job.id, patterns):
            return ""
        if job.shared_name:
            return 'the operator keeps the job away from this site; [training.shared] jobs = ["*"] allows it'
        return f"the operator allows dataset '{job.dataset}' to other jobs only"

    def _loss_refusal(self, job: Job) -> str:
        return FORGOTTEN_SUMS if job.privacy.secure_sum and self.may_have_forgotten(job) else ""

    def find_served(self, job: Job) -> ServedVersion | None:
        """See ``JobContext``."""
        signed = [version for version in self._catalog.of_kind(ModelVersion) if version.name == job.publish]
        retired = {version.manifest for version in signed if version.is_retired}
        found = [(self._published_ms(version), ServedVersion()) for version in signed if not version.is_retired]
        for other in self._catalog.of_kind(Job):
            if other.publish == job.publish and other.id != job.id:
                found += self._list_newest_version(other, job, retired)
        if not found:
            return None
        # A job's version keeps its date when it is signed, and then the job knows more than the document.
        _, served = max(reversed(found), key=lambda dated: dated[0])
        entry = self._catalog.get(Key("deployment", job.publish))
        deployment = entry.body if entry is not None and isinstance(entry.body, Deployment) else None
        is_compared = bool(deployment and deployment.is_active and deployment.rollout and deployment.rollout.better_on)
        return replace(served, is_compared_by_rollout=is_compared)

    def _list_newest_version(self, job: Job, successor: Job, retired: set[Digest]) -> list[tuple[int, ServedVersion]]:
        """Return the date and description of the job's newest version, if it has one or may have one."""
        machine = self.machines.get(job.id)
        if machine is None:
            stone = self.tombstone(job.id)
            has_model = stone is not None and stone.model_bytes and stone.result not in retired
            return [(job.submitted_ms, ServedVersion(job))] if has_model and not job.is_cancelled else []
        if machine.value is not None and (machine.cycle.versions or (machine.value.exported and not job.is_cancelled)):
            published_ms, _ = find_published_form(job, machine.value)
            return [] if machine.value.exported in retired else [(published_ms, describe_published(job, machine.value))]
        # As after a recovery. A job that was submitted later will outrank the successor anyway.
        may_precede = job.dataset == successor.dataset and job.submitted_ms <= successor.submitted_ms
        return [(job.submitted_ms, ServedVersion(job, is_unread=True))] if may_precede and machine.is_unread else []

    def _published_ms(self, version: ModelVersion) -> int:
        entry = self._catalog.get(Key("model", f"{version.name}:{version.version}"))
        return version.published_ms or (entry.document.stamp.wall_ms if entry is not None else 0)

    def serves_named_rows(self, job: Job) -> bool:
        """See ``JobContext``."""
        forms = [
            find_published_form(machine.job, machine.value)
            for machine in self.machines.values()
            if machine.job.publish == job.publish and machine.value is not None
        ]
        _, form = max(forms, default=(0, ""))
        return form not in ("", TENSORS)

    def metrics_of_start(self, job: Job) -> Metrics:
        """See ``JobContext``."""
        earlier = self.machines.get(JobId(job.start_job))
        if earlier is None or earlier.value is None:
            return ()
        is_comparable = earlier.job.dataset == job.dataset or earlier.job.publish == job.publish
        result = evaluation_of_result(earlier.job, earlier.value) or earlier.value.best
        return result.all_metrics if result and is_comparable else ()

    def may_have_forgotten(self, job: Job) -> bool:
        """See ``JobContext``."""
        at_s = submitted_s(self._catalog, job.id) or job.submitted_ms / 1000  # a draft
        return at_s < self.lost_s

    def _code_allowed(self, job: Job, without_data: str) -> str:
        """Return the data set's ``code`` setting, tightened to ``approved`` if a budget relies on DP-SGD.

        DP-SGD keeps to a budget only if the job's code cooperates, so somebody must have read that code.
        """
        if job.shared_name:
            return self.settings.shared_code
        allowed = self.settings.dataset_code.get(job.dataset, without_data)
        floor = self.settings.dataset_floors.get(job.dataset, MinimumPrivacy())
        relies_on_code = floor.epsilon_total and job.privacy.is_dp_sgd
        return "approved" if allowed == "signers" and relies_on_code else allowed

    def _label_refusal(self, job: Job) -> str:
        shared = job.shared_data and find_by_index(
            self._catalog.of_kind(SharedDataset), job.shared_data, job.shared_name
        )
        label = shared.residency if shared else self.settings.dataset_labels.get(job.dataset, ())
        if not stays_within(job.residency, label, self._identities.groups):
            asked = ", ".join(job.residency) or "anywhere"
            return (
                f"what is learned from dataset '{job.dataset}' may be in {', '.join(label)} only; "
                f"the job's residency is {asked}, so set residency in its file"
            )
        return ""

    def can_aggregate(self) -> bool:
        """Whether this site may run rounds."""
        return self.settings.can_train and not self.why_not_aggregate()

    def why_not_aggregate(self) -> str:
        """See ``JobContext``."""
        if not self.settings.can_train:
            return self.settings.why_not
        if self.is_draining:
            return "this site is draining"
        if self.is_double:
            return "another process uses this site's key"
        if not is_reachable(self._swim.record):
            return "other sites cannot call this one"
        return self.resting_because

    def may_run(self, job: Job) -> bool:
        """Whether the program has the job's protections, and the operator allows the job's code here.

        A site without the data set requires approval.
        """
        return not (self._protections.refusal(job) or self.code.refusal(job, self._code_allowed(job, "approved")))

    def needed(self, job: Job) -> tuple[Digest, ...]:
        """See ``JobContext``."""
        wheels = job.wheels if self.code.needs_wheels(Digest(job.code)) else b""
        return tuple(Digest(blob) for blob in (job.base, wheels, job.start) if blob)

    def awaits_code(self, job: Job) -> bool:
        """See ``JobContext``."""
        return self.code.refusal(job, self._code_allowed(job, "approved")) == NOT_ARRIVED

    def awaits_approval(self, job: Job) -> bool:
        """Whether the operator lets approved code run on the job's data set, and the job's code is not approved."""
        allowed = self._code_allowed(job, "none")
        return bool(job.code) and self.code.lacks_approval(Digest(job.code), allowed)

    def lacks_approval(self, job: Job) -> bool:
        """Whether the job may use a data set here, and its code is not approved."""
        is_open = not (self._access_refusal(job) or self._label_refusal(job))
        return is_open and self.awaits_approval(job)

    def unix_s(self, now: float) -> float:
        """Unix time at ``now``."""
        return self._unix_s(now)

    def may_hold(self, job: Job, site: SiteId) -> bool:
        """Whether the job's residency allows the jurisdiction of ``site``, and its release can read the job.

        False for unknown sites.
        """
        if (job.is_protected and self.is_older(site)) or self.is_too_large(job, site):
            return False
        member = self._swim.members().get(site)
        is_unreadable = job.repeat or job.privacy.group_column or job.travels_as_split
        if is_unreadable and member and not supports(member.record, capability_for_job(job)):
            return False
        if member and not self._can_check_signature(member.record, job):
            return False
        if job.trees and job.trees.has_fine_bins and member and not supports(member.record, Capability.FINE_TREES):
            return False
        return not self.is_outside(job, site)

    def is_outside(self, job: Job, site: SiteId) -> bool:
        """See ``JobContext``."""
        identity = self._identity_of(site)
        return identity is None or not is_within(identity.claims.jurisdiction, job.residency, self._identities.groups)

    def check_extension(self, job: Job) -> None:
        """Check that the job and the sites allow the ``extension`` of its new document.

        Raises:
            Refused: they do not.
        """
        from agent.logic.federation.job_extension import check_extension  # noqa: PLC0415 - few jobs are extended

        if job.extension == NO_EXTENSION:  # an older command has paused or cancelled the job
            return
        older = [
            self.name(site)
            for site, member in self._swim.members().items()
            if not supports(member.record, Capability.SPLITS_JOBS)
            and self.may_hold(job, site)
            and not self.is_gone(site)
        ]
        check_extension(job, sorted(older))

    def _can_check_signature(self, record: SiteRecord, job: Job) -> bool:
        is_publishers = self._catalog.needs_of(Key("job", job.id)) >= Capability.PUBLISHERS
        return not is_publishers or supports(record, Capability.PUBLISHERS)

    def is_too_large(self, job: Job, site: SiteId) -> bool:
        """See ``JobContext``."""
        machine = self.machines.get(job.id) if self._large else None
        if machine is None or machine.value is None or machine.value.parameters not in self._large:
            return False
        member = self._swim.members().get(site)
        return member is not None and not supports(member.record, Capability.SPLITS_JOBS)

    def is_older(self, site: SiteId) -> bool:
        """See ``JobContext``."""
        member = self._swim.members().get(site)
        return member is not None and not supports(member.record, Capability.PRIVACY)

    def region(self, site: SiteId) -> str:
        """The region in the certificate of ``site``; empty if the site is unknown."""
        identity = self._identity_of(site)
        return "" if identity is None else identity.claims.region

    def name(self, site: SiteId) -> str:
        """The name in the certificate of ``site``; the beginning of its id if the site is unknown."""
        identity = self._identity_of(site)
        return short(site) if identity is None else identity.claims.name

    def is_gone(self, site: SiteId) -> bool:
        """Whether the trust log has revoked or retired ``site``."""
        return self._identities.is_gone(site)

    def seats(self) -> list[CommitteeCandidate]:
        """See ``JobContext``."""
        return [seat for site in sorted({self._me, *self._identities}) if (seat := self._seat(site)) is not None]

    def is_metered(self, site: SiteId) -> bool:
        """See ``JobContext``."""
        return (seat := self._seat(site)) is not None and seat.is_metered

    def substitute(self, job: Job, members: tuple[SiteId, ...], gone: SiteId) -> SiteId | None:
        """The living site that is best suited to replace ``gone`` in the job's committee."""
        kept = [seat for site in members if site != gone and (seat := self._seat(site)) is not None]
        seats = [
            seat
            for site in self.alive()
            if site not in members and self.may_hold(job, site) and (seat := self._seat(site)) is not None
        ]
        return choose_substitute(job.id, kept, seats)

    def sign(self, body: bytes) -> bytes:
        """See ``Signer``."""
        return self._signer.sign(body)

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        """See ``Signer``."""
        return self._signer.is_signed_by(site, body, signature)

    def _identity_of(self, site: SiteId) -> Identity | None:
        return self._identity if site == self._me else self._identities.get(site)

    def _seat(self, site: SiteId) -> CommitteeCandidate | None:
        identity = self._identity_of(site)
        if identity is None:
            return None
        member = self._swim.members().get(site)
        record = self._swim.record if member is None else member.record
        return seat_of(identity, record)


class SiteJobs:
    """Every job's machine at this site."""

    def __init__(
        self,
        me: SiteId,
        boot_epoch: int,
        next_call: Callable[[], int],
        context: effect_queue.JobContext,
        rng: Random,
        stored: Mapping[JobId, Restored],
        barred_because: str,
        *,
        tombstones: Mapping[bytes, Tombstone] = MappingProxyType({}),
        jobs_kept: int = JOBS_KEPT,
        protections: JobProtections = NO_PROTECTIONS,
    ) -> None:
        """Start without machines; ``open`` adds them.

        Args:
            me: this site.
            boot_epoch: number of this start.
            next_call: returns call numbers that are unique in this process.
            context: what jobs may know of this site and the others.
            rng: for delays and choices.
            stored: state of each job from the database, also of jobs whose document is not known
                yet: their promises must not be lost.
            barred_because: see ``StoredState``.
            tombstones: of deleted jobs, see ``StoredState``.
            jobs_kept: number of ended jobs that are not deleted.
            protections: what the machines can give their jobs.
        """
        self._protections = protections
        self._tombstones, self._jobs_kept = dict(tombstones), jobs_kept
        self._ended: dict[JobId, None] = {}
        self._stored = dict(stored)
        self.barred_because = barred_because
        self._me, self._boot_epoch = me, boot_epoch
        self._next_call, self._context, self._rng = next_call, context, rng
        self.machines: dict[JobId, JobMachine] = {}
        self._contexts: dict[JobId, effect_queue.JobContext] = {}
        """The context of each job; for a region's job it covers the region's sites only."""
        self._regions: dict[JobId, JobId] = {}
        """The job of this site's region, by the job that it is part of."""
        self._wakes: dict[JobId, float] = {}
        """When each active job is due next."""
        self._calls: dict[int, JobId] = {}
        self._tokens: dict[int, JobId] = {}
        self._missed: deque[JobId] = deque(maxlen=MISSED_MAX)

    def open(self, job: Job, now: float, *, is_new: bool = False) -> None:
        """Create the machines of a job that has become known or was read from the database.

        ``is_new``: it was submitted a moment ago, while this site ran.
        """
        if job.id in self.machines or len(self.machines) >= JOBS_MAX:
            return
        if self.tombstone(job.id) is not None:
            return
        if (first := self._stored.get(job.id, Restored()).first) is not None:
            job = with_terms(job, first)
        committees = (job.committee, *(region.committee for region in job.regions))
        if not all(0 < len(committee) == len(set(committee)) for committee in committees):
            return  # no Atoll writes such a job, but a submitter can sign one
        is_new = is_new and job.id not in self._missed
        own = region_of(job, self._context.region(self._me))
        place = RegionPlace("" if own is None else own.name)
        whole = self._open(job, self._context, now, place, is_new=is_new)
        if own is not None:
            within = RegionContext(self._context, job, own.name)
            place = RegionPlace(parent=job.id, is_over=whole.is_over)
            part = self._open(regional(job, own), within, now, place, is_new=is_new)
            self._regions[job.id] = part.job.id

    def keep_terms(self, job: Job) -> Put | None:
        """The row that keeps this site's terms across restarts, if the new document ``job`` has others."""
        machine = self.machines.get(job.id)
        if machine is None or terms_digest(machine.job) == terms_digest(job):
            return None
        return Put("meta", {"key": TERMS_KEY + job.id, "value": pack(machine.job)})

    def missed(self, job: JobId) -> None:
        """Note a call about a job that is not known yet; its machine will read the register at once."""
        self._missed.append(job)

    def pause(self, job: Job, now: float) -> list[JobEffect]:
        """Pause or continue the job, and its region's job here, as its document says."""
        event = job_events.Paused(job.is_paused, job.begin_by_s)
        parts = [job_id for job_id in (job.id, self._regions.get(job.id)) if job_id is not None]
        return [effect for job_id in parts for effect in self.step(job_id, event, now)]

    def _remove(self, job: JobId) -> JobMachine:
        self._wakes.pop(job, None)
        del self._contexts[job]
        return self.machines.pop(job)

    def region(self, job: JobId) -> JobMachine | None:
        """The machine of the region's job at this site; None if the job has no such region."""
        return self.machines.get(self._regions[job]) if job in self._regions else None

    def whole_of(self, job: Job) -> Job:
        """The job from the catalog of which this is a region's part; any other job itself."""
        whole = next((job_id for job_id, part in self._regions.items() if part == job.id), None)
        return job if whole is None else self.machines[whole].job

    def length_of(self, job: Job) -> JobLength:
        """The present rounds and passes of the job; for a region's part, those of the whole job."""
        whole = self.whole_of(job)
        machine = self.machines.get(whole.id)
        return length_of(whole, None if machine is None else machine.value)

    def cycle_of(self, job: Job) -> int:
        """The present cycle of a standing job; 0 for any other job."""
        return self.machines[job.id].cycle.number if job.repeat and job.id in self.machines else 0

    def is_whole(self, job: JobId) -> bool:
        """Whether this is a job from the catalog and not a region's part of one."""
        return job not in self._regions.values()

    def _open(
        self, job: Job, context: effect_queue.JobContext, now: float, place: RegionPlace, *, is_new: bool
    ) -> JobMachine:
        restored = self._stored.pop(job.id, Restored())
        restored = replace(restored, barred_because=self.barred_because, may_rejoin=not self.is_barred_for_good)
        prefix = self._me[:8] + self._boot_epoch.to_bytes(4, "big")
        machine = JobMachine(
            job,
            self._me,
            self._boot_epoch,
            effect_queue.Outbox(self._next_call, prefix),
            context,
            self._rng,
            now,
            restored,
            place,
            is_new=is_new,
            protections=self._protections,
        )
        self.machines[job.id], self._contexts[job.id] = machine, context
        self._wakes[job.id] = machine.wake_at()
        return machine

    @property
    def is_barred_for_good(self) -> bool:
        """Whether another process has used this site's key. A site that was only restored rejoins job by job."""
        return self.barred_because.startswith(DUPLICATE)

    def bar(self, reason: str) -> None:
        """Never vote or propose again, in any job, because another process uses this site's key."""
        self.barred_because = reason
        for machine in self.machines.values():
            machine.register.bar(reason)
            machine.sums.leave()

    def rest(self) -> list[JobEffect]:
        """End the trainers of all jobs; their folders stay, as the jobs go on later."""
        return [
            job_events.ReleaseTrainer(machine.job, is_paused=True)
            for machine in self.machines.values()
            if not machine.is_over
        ]

    def with_code(self, digest: Digest) -> list[JobMachine]:
        """The machines of jobs with that code, also of a region's part of one."""
        return [machine for machine in self.machines.values() if machine.job.code == digest]

    def refusal(self, job: Job) -> str:
        """Why this site does not train for ``job``; empty if it does."""
        return self._context.refusal(job)

    def needed(self, job: Job) -> tuple[Digest, ...]:
        """See ``effect_queue.JobContext``."""
        return self._context.needed(job)

    def may_hold(self, job: Job, site: SiteId) -> bool:
        """See ``SiteJobContext.may_hold``."""
        return self._contexts.get(job.id, self._context).may_hold(job, site)

    def is_outside(self, job: Job, site: SiteId) -> bool:
        """See ``SiteJobContext.is_outside``."""
        return self._contexts.get(job.id, self._context).is_outside(job, site)

    def substitute(self, job: Job, members: tuple[SiteId, ...], gone: SiteId) -> SiteId | None:
        """See ``SiteJobContext.substitute``."""
        return self._contexts.get(job.id, self._context).substitute(job, members, gone)

    def step(self, job: JobId, event: JobEvent, now: float) -> list[JobEffect]:
        """Give a job an event, and deliver what it tells other jobs of this site at once."""
        effects: list[JobEffect] = []
        events = [(job, event)]
        for name, pending in events:  # grows meanwhile
            for effect in self._step(name, pending, now):
                if isinstance(effect, job_events.Tell):
                    events.append((effect.job, effect.event))
                else:
                    effects.append(effect)
        for name in dict(events):
            effects += self._delete_oldest(name)
        return effects

    def find(self, job: str) -> JobMachine:
        """The machine of the job with that id.

        Raises:
            NotFound: there is none, or only its tombstone.
        """
        if (machine := self.machines.get(JobId(job))) is not None:
            return machine
        if (stone := self.tombstone(JobId(job))) is not None:
            raise NotFound(
                f"job {job[:80]} is over ({stone.end} after {stone.round} rounds), and its rounds are not kept",
                why="only the result of older jobs is kept; see [training] jobs_kept",
            )
        raise NotFound(f"no job {job[:80]!r} in the catalog", mend="see atoll job list")

    def tombstone(self, job: JobId) -> Tombstone | None:
        """The summary that is kept of a deleted job; None if there is none."""
        return self._tombstones.get(tombstone.key_of(job)) if self._tombstones else None

    def _delete_oldest(self, job: JobId) -> list[JobEffect]:
        """If ``job`` has ended and is one more than ``jobs_kept``, delete the one that ended first."""
        machine = self.machines.get(job)
        if machine is None or not machine.is_settled or not self.is_whole(job):
            return []
        if machine.cycle.versions:  # a tombstone has no room for them
            return []
        self._ended.setdefault(job)
        if len(self._ended) <= self._jobs_kept:
            return []
        oldest = next(iter(self._ended))
        del self._ended[oldest]
        return [job_events.Persist(self._delete(oldest))]

    def _delete(self, job: JobId) -> tuple[Write, ...]:
        machine = self._remove(job)
        value = machine.value
        stone = tombstone.of(value, is_cancelled=machine.job.is_cancelled)
        self._tombstones[tombstone.key_of(job)] = stone
        writes = tombstone.writes(job, stone, 0 if value is None else value.round)
        writes += (Delete("meta", (TERMS_KEY + job,)), Delete("meta", (RECOVERY_KEY + job,)))
        if machine.job.privacy.secure_sum:
            names = (job, self._regions.get(job))
            writes += tuple(Delete("meta", (SUM_KEY + name,)) for name in names if name is not None)
        if (region := self._regions.pop(job, None)) is not None:
            value = self._remove(region).value
            writes += (Delete("meta", (RECOVERY_KEY + region,)),)
            writes += tombstone.emptied(region, 0 if value is None else value.round)
        return writes

    def _step(self, job: JobId, event: JobEvent, now: float) -> list[JobEffect]:
        machine = self.machines.get(job)
        if machine is None:
            return []
        effects = machine.step(event, now)
        for effect in effects:
            if isinstance(effect, job_events.Ask):
                self._calls[effect.call] = job
            elif isinstance(effect, job_events.Persist) and effect.token is not None:
                self._tokens[effect.token] = job
        if (at := machine.wake_at()) == NEVER:
            self._wakes.pop(job, None)
        else:
            self._wakes[job] = at
        return effects

    def step_all(self, event: JobEvent, now: float) -> list[JobEffect]:
        """Give an event to every active job."""
        return [effect for job in list(self._wakes) for effect in self.step(job, event, now)]

    def blob(self, event: JobEvent, now: float) -> list[JobEffect]:
        """Give a blob's event to all jobs; ended ones may need the blob for their history."""
        return [effect for job in list(self.machines) for effect in self.step(job, event, now)]

    def replied(self, event: job_events.Replied, now: float) -> list[JobEffect] | None:
        """Give a job the reply to its call; None if no job made that call."""
        job = self._calls.pop(event.call, None)
        return None if job is None else self.step(job, event, now)

    def persisted(self, token: int, now: float) -> list[JobEffect]:
        """Tell a job that its rows are on disk."""
        job = self._tokens.pop(token, None)
        return [] if job is None else self.step(job, job_events.Persisted(token), now)

    def woke(self, now: float) -> list[JobEffect]:
        """Wake the jobs whose timer is due."""
        due = [job for job, at in self._wakes.items() if at <= now]
        return [effect for job in due for effect in self.step(job, Woke(), now)]

    def wake_at(self) -> float:
        """When the next job's timer is due."""
        return min(self._wakes.values(), default=NEVER)


def seat_of(identity: Identity, record: SiteRecord) -> CommitteeCandidate:
    """A site as a possible member of committees."""
    claims, is_outdated = identity.claims, not supports(record, Capability.STANDBYS)
    is_behind_homes = is_hidden(record) or not is_reachable(record)
    return CommitteeCandidate(
        identity.site, claims.region, claims.tier, is_behind_homes, record.is_metered, is_outdated
    )


def _weight(record: SiteRecord) -> float:
    """Return a site's weight in elections.

    A hidden site aggregates only if no other site does, because its rounds would depend on its homes. A metered site
    comes later still.
    """
    return (
        record.capacity * (HIDDEN_SHARE if is_hidden(record) else 1.0) * (HIDDEN_SHARE**2 if record.is_metered else 1.0)
    )
