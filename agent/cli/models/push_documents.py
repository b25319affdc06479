"""Builds the documents that ``atoll model push`` signs, from its options and the present deployment.

A new version is served where the one before it is, under the same residency label, and must answer the
same golden question. Options about the place replace the former place as a whole.
"""

import base64
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from agent.cli.models.formats.model_format import PreparedModel
from agent.cli.models.model_files import ModelFile
from agent.cli.models.push_options import PushOptions
from agent.cli.models.rollout import continue_rollouts
from agent.cli.models.smoke_tests import as_file, name_file
from agent.cli.shared.catalog_document_submission import find_body, unpack_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.model_queries import list_versions
from agent.cli.shared.reporting import note
from agent.cli.shared.residency_labels import is_part_of
from agent.cli.shared.site_queries import read_status
from agent.cli.shared.text_files import read_text
from agent.foundation.errors import UsageError
from agent.foundation.ids import ID_BYTES, Digest
from agent.logic.catalog.immutable_versions import content_differs
from agent.logic.identity.publisher_scope import place_beyond, within_place
from agent.wire.answers.catalog import NextStamp
from agent.wire.answers.models import ListedVersion
from agent.wire.answers.publishing import ChangePlans, DeploymentPlan, PresentDeployment
from agent.wire.catalog_documents import IDLE_S_MIN, WAIT_S_MAX, Body, Deployment, ModelVersion
from agent.wire.documents.file_tables import golden_question
from agent.wire.documents.kinds import BODIES, key_of
from agent.wire.limits import GOLDEN_CHARS_MAX
from agent.wire.model_kinds import ModelKind

SOURCE_CHARS_MAX = 256


class PushPlan:
    """The documents of one push, as far as they are known before the upload."""

    def __init__(
        self,
        client: AdminClient,
        options: PushOptions,
        model: PreparedModel,
        blobs: Sequence[Digest],
        *,
        golden: str | None = None,
    ) -> None:
        """Read from the agent how the model is published and placed now.

        ``blobs``: the digests of the model's files. ``golden``: the text of ``options.golden``.

        Raises:
            Refused: the version is published with other bytes.
            UsageError: this kind takes no golden question.
        """
        self._client, self._golden, self._model = client, golden, model
        self.default_golden = model.default_golden
        """The golden question of a version that has no other; empty if its kind has none."""
        self.metadata = ""
        """What the version's trial has reported; empty without one."""
        self.test_files: list[ModelFile] = []
        """That of ``golden``, if the version has a residency."""
        rows = list_versions(client, options.name)
        number = _next_version(rows, blobs) if options.version is None else options.version
        known = next((row for row in rows if row.version == number), None)
        if known is not None and blobs_in(known) != tuple(blobs):
            raise content_differs(options.name, number, [row.version for row in rows])
        self.is_known = known is not None
        """Whether the same bytes are published under this version."""
        self._here = read_status(client)
        self._placed = PresentDeployment.read(client.get("/1/publishing", model=options.name))
        self._old_version = find_body(client, ModelVersion, "model", f"{options.name}:{number}")
        self._old_deployment = find_body(client, Deployment, "deployment", options.name)
        if rows and not (self._placed.deployment or self._old_deployment):
            # A version that was never deployed passes its label on, too.
            self._placed.residency = max(rows, key=lambda row: row.published_ms).residency
        self.version = self._version(options, number, blobs, known)
        self.deployment: Deployment | None = None
        """None with ``--no-deploy``."""
        if not options.no_deploy:
            self.deployment = self._in_waves(
                wanted_deployment(options, self._placed, self._here.name, model.kind, number)
            )

    @property
    def keeps_version(self) -> bool:
        """Whether a push without a deployment is repeated, as a pipeline does with all of its files.

        A new trial would compare an old version with its successor.
        """
        return self.deployment is None and self.version == self._old_version

    @property
    def is_golden_inherited(self) -> bool:
        """Whether the golden question is that of the version before."""
        return bool(self.version.golden) and self._golden is None and not self.is_known

    @property
    def former_version(self) -> str:
        """The version that is deployed now; empty if none is."""
        former = self._old_deployment
        return former.version if former is not None and former.is_active else ""

    @property
    def is_repeated(self) -> bool:
        """Whether the catalog has this push already, so that the only news is that this site has the files too."""
        old = self._old_version
        is_same = old is not None and replace(old, origin=self.version.origin) == self.version
        return is_same and self.deployment in (None, self._old_deployment)

    def changed(self) -> list[Body]:
        """Documents that differ from the catalog."""
        present = self._old_version, self._old_deployment
        return [body for body in self.documents() if body not in present]

    def documents(self) -> list[Body]:
        """All documents of the push."""
        return [self.version] if self.deployment is None else [self.version, self.deployment]

    def _version(
        self, options: PushOptions, number: str, blobs: Sequence[Digest], known: ListedVersion | None
    ) -> ModelVersion:
        former, model = self._old_version, self._model
        if former is None:
            source = options.file.name if options.source is None else options.source
            source = source[:SOURCE_CHARS_MAX] if known is None else known.source
            published_ms = NextStamp.read(self._client.get("/1/stamp")).wall_ms if known is None else 0
            former = ModelVersion(
                options.name,
                number,
                blobs[0],
                sum(file.bytes for file in model.files),
                "onnx",
                tuple(self._placed.residency if known is None else known.residency),
                source,
                self._placed.golden if known is None else "",
                published_ms=published_ms,
                weights=b"".join(blobs[1:2]),
                more_files=tuple(blobs[2:]),
                pushed_with=options.pushed_with,
                outline=model.outline,
            ).as_kind(model.kind, model.upstream)
        # Also for a known version: a command of 0.5 drops these fields when it retires one.
        if model.gpu_needs and not former.gpu_needs:
            former = replace(
                former, gpu_needs=model.gpu_needs, outline=model.outline, engine_options=model.engine_options
            )
        former = replace(former, base=model.base)
        if not former.kind.takes_golden:
            former = replace(former, golden="")  # no site knows what another server answers
        elif not former.golden:
            former = replace(former, golden=self.default_golden)
        if options.residency is not None:
            former = replace(former, residency=options.residency)
        former = replace(former, golden=self._choose_golden(former))
        if options.no_deploy and self._old_version is not None:
            is_new_file = self.test_files and former.golden != self._old_version.golden
            return replace(former, origin=bytes.fromhex(self._here.site)) if is_new_file else former
        return replace(former, is_retired=False, origin=bytes.fromhex(self._here.site))

    def _choose_golden(self, version: ModelVersion) -> str:
        """``version`` has the smoke test that it keeps or inherits, and its new residency."""
        if self._golden is None:
            is_inherited_file = not self.is_known and version.smoke_test_file is not None
            if not is_inherited_file or is_part_of(self._client, version.residency, self._placed.residency):
                return version.golden
            note("atoll: the version does not inherit the smoke test, as its residency is wider; give --golden FILE")
            return self.default_golden
        if not version.kind.takes_golden:
            raise UsageError("a model of another server takes no smoke test")
        if not (self._golden and version.residency):
            return self._golden
        self.test_files = [as_file(self._golden)]
        return name_file(self._golden)

    def _in_waves(self, wanted: Deployment) -> Deployment:
        """With the waves of the deployment that it replaces, if that has any."""
        former = self._old_deployment
        if former is None or former.rollout is None:
            return wanted
        key = key_of(wanted)
        wanted = replace(wanted, rollout=replace(former.rollout, is_paused=False))
        settled = continue_rollouts(self._client, {key: wanted}, {key: former})[key]
        assert isinstance(settled, Deployment)
        return settled


def has_other_bytes(client: AdminClient, options: PushOptions, blobs: Sequence[Digest]) -> bool:
    """Whether the push names a version that is published with other files."""
    known = [row for row in list_versions(client, options.name) if row.version == options.version]
    return any(blobs_in(row) != tuple(blobs) for row in known)


def draft_documents(client: AdminClient, options: PushOptions, kind: ModelKind) -> tuple[ModelVersion, Deployment]:
    """Return documents that select the same sites as those of the push, before its files are known."""
    placed = PresentDeployment.read(client.get("/1/publishing", model=options.name))
    deployment = wanted_deployment(options, placed, read_status(client).name, kind, "0")
    residency = tuple(placed.residency) if options.residency is None else options.residency
    return ModelVersion(options.name, "0", Digest(bytes(ID_BYTES)), 0, "onnx", residency), deployment


def plan_sites(client: AdminClient, options: PushOptions, kind: ModelKind) -> DeploymentPlan:
    """Ask the site which sites the push is for, and which of them cannot serve this kind."""
    version, deployment = draft_documents(client, options, kind)
    bodies = [base64.b64encode(BODIES.pack(body)).decode() for body in (version.as_kind(kind), deployment)]
    (plan,) = ChangePlans.read(client.post("/1/publishing/plan", {"bodies": bodies})).plans
    return plan


def find_former_version(client: AdminClient, options: PushOptions) -> ModelVersion | None:
    """Return the version that is pushed again, else the one that the deployment names, else the newest."""
    deployment = find_body(client, Deployment, "deployment", options.name)
    newest = max(list_versions(client, options.name), key=lambda row: row.published_ms, default=None)
    numbers = filter(None, (options.version, deployment and deployment.version, newest and newest.version))
    known = (find_body(client, ModelVersion, "model", f"{options.name}:{number}") for number in numbers)
    return next(filter(None, known), None)


def names_place(options: PushOptions) -> bool:
    """Whether an option says where the model is served."""
    return bool(options.sites or options.replicas_max) or _is_selective(options)


def check_no_place(options: PushOptions) -> None:
    """Raise ``UsageError`` if a push without a deployment has options for one."""
    has_demand = options.replicas_max or options.replicas_min is not None or options.idle is not None
    if options.sites or has_demand or _is_selective(options):
        raise UsageError(
            "--no-deploy takes no options that choose sites",
            why="it publishes only the version",
            mend="write them into the catalog file's deployment",
        )


def present_deployment(placed: PresentDeployment) -> Deployment | None:
    """The deployment in an answer of ``/1/publishing``."""
    found = unpack_body(placed.deployment) if placed.deployment else None
    return found if isinstance(found, Deployment) else None


def wanted_deployment(
    options: PushOptions, placed: PresentDeployment, here: str, kind: ModelKind, version: str
) -> Deployment:
    """Where the version is to be served; ``here``: this site's name."""
    former = present_deployment(placed)
    if former is not None and kind.is_adapter:  # the version before may have been a whole model
        places = {name: getattr(former, name) for name in ("tiers", "regions", "jurisdictions", "rollout")}
        former = Deployment(former.model, former.version, former.sites, **places)
    publisher = options.scope.publisher
    if publisher is None or not (publisher.sites or publisher.regions or publisher.tiers):
        first_sites: tuple[str, ...] = () if kind.needs_upstream or kind.is_adapter or options.replicas_max else (here,)
        first_sites = options.first_sites or first_sites
        return _with_demand(options, _select_sites(options, former, first_sites, version), former)

    if former is not None and place_beyond(publisher, former):
        former = None  # it is withdrawn, or the site would have refused the push
    wanted = _with_demand(options, _select_sites(options, former, (), version), former)
    return wanted if options.everywhere else within_place(publisher, wanted)


def _with_demand(options: PushOptions, wanted: Deployment, former: Deployment | None) -> Deployment:
    """Apply the numbers of copies, which are inherited unless ``--replicas`` or ``--everywhere`` fixes them."""
    if options.replicas and options.replicas_max:
        raise UsageError("--replicas is a fixed number", mend="beside --replicas-max, give --replicas-min")
    inherited = wanted
    if former is not None and (options.replicas_max or not (options.replicas or options.everywhere)):
        inherited = former
    replicas_max = options.replicas_max or inherited.replicas_max
    if not replicas_max:
        if options.replicas_min is not None or options.idle is not None:
            raise UsageError("--replicas-min and --idle are for an autoscaled model", mend="add --replicas-max N")
        return wanted

    replicas_min = inherited.replicas_min if options.replicas_min is None else options.replicas_min
    idle_s = inherited.idle_s if options.idle is None else options.idle
    if replicas_min > replicas_max:
        raise UsageError(
            f"a model cannot have at least {replicas_min} replicas and at most {replicas_max}",
            mend="lower --replicas-min, or raise --replicas-max",
        )
    if not IDLE_S_MIN <= idle_s <= WAIT_S_MAX:
        raise UsageError(f"--idle must be between {IDLE_S_MIN:g}s and 7d")
    wanted = replace(wanted, replicas_min=replicas_min, replicas_max=replicas_max, idle_s=idle_s)
    return wanted.readable_by_older_sites()


def _select_sites(
    options: PushOptions, former: Deployment | None, first_sites: tuple[str, ...], version: str
) -> Deployment:
    """``first_sites``: those of a new model, if no option names a place."""
    if not (options.sites or _is_selective(options)):
        if former is None:
            return Deployment(options.name, version, first_sites)
        if options.replicas_max and not former.replicas_max and len(former.sites) == 1:
            former = replace(former, sites=())  # the default of its first push, which would leave demand no choice
        return replace(former, version=version, is_active=True)
    return Deployment(
        model=options.name,
        version=version,
        sites=options.sites,
        tiers=options.tiers,
        regions=options.regions,
        replicas=options.replicas,
        jurisdictions=options.jurisdictions,
        accelerator="gpu" if options.gpu else "",
        memory_bytes_min=options.memory_min,
        power_free_w_min=options.power_min,
    )


def blobs_in(row: ListedVersion) -> tuple[Digest, ...]:
    """``ModelVersion.files`` of a listed version; older agents do not send ``weights``."""
    given = row.digest, row.weights, *row.more_files
    return tuple(Digest(bytes.fromhex(digest)) for digest in given if digest)


def _next_version(rows: Sequence[ListedVersion], blobs: Sequence[Digest]) -> str:
    """The version that has the same bytes, else the number after the highest one."""
    numbers = [int(row.version) for row in rows if row.version.isdecimal()]
    same = (row.version for row in rows if blobs_in(row) == tuple(blobs))
    return next(same, str(max(numbers, default=0) + 1))


def _is_selective(options: PushOptions) -> bool:
    """Whether the sites are chosen by what they are, not by name."""
    chosen = options.tiers, options.regions, options.jurisdictions, options.replicas, options.gpu
    return any(map(bool, (options.everywhere, options.memory_min, options.power_min, *chosen)))


def read_golden(path: Path) -> str:
    """Return the golden question in a file; raises ``UsageError`` if it has none."""
    text = read_text(path, GOLDEN_CHARS_MAX).strip()
    if why := golden_question(text):
        raise UsageError(f"{path} is not a smoke test", why=f"it {why}")
    return text
