"""What a site can need or hold, and what each operation does with it.

A feature says in ``Feature.holdings`` how to find the things of its kinds. The kinds are listed here, because backup
and restore also need them while no agent runs.
"""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final, Literal, NamedTuple

from agent.config.settings import SiteSettings
from agent.foundation.frozen_struct import Struct
from agent.wire.answers.holdings import HoldingRow

Operation = Literal["deploy", "drain", "move", "retire", "backup", "restore"]
"""``deploy`` is any change of the catalog: push, apply, rollback, and the removal or retirement of a model."""

NAMES_SHOWN_MAX: Final = 20
DRAWINGS_FILE: Final = "drawn_shapes.json"
"""In the folder of the site's keys."""


class Outcome(NamedTuple):
    """What one operation does with one kind of holding."""

    action: Literal["keep", "hand over", "warn", "refuse", "plan"]
    """``refuse``: unless the operator insists. ``plan``: it depends on placement or residency, and the operation's plan
    (``agent.logic.catalog.deployment_impact``, ``agent.daemon.moves``) names what is affected."""
    text: str = ""
    """What the operator is told; empty: nothing."""


KEEP: Final = Outcome("keep")
PLAN: Final = Outcome("plan")


class HoldingKind(Struct, kw_only=True):
    """No outcome has a default, so that neither a new kind nor a new operation can leave one out."""

    name: str
    title: str
    statement: str = ""
    """Says that a site has some, with ``{}`` for their names; by default the title and the names."""
    deploy: Outcome
    drain: Outcome
    move: Outcome
    retire: Outcome
    backup: Outcome
    restore: Outcome
    is_known_to_members: bool = False
    """Every member can find them for another site, even while that is off."""
    depends_on_data: bool = True
    """False if settings and catalog alone determine them. Otherwise their finder must say what it derives from."""
    paths: Callable[[SiteSettings], Iterable[Path]] | None = None
    """Files without which a site has none."""

    def files(self, settings: SiteSettings) -> list[Path]:
        """Return those of its ``paths`` that a site has now."""
        return [*self.paths(settings)] if self.paths else []

    def outcome(self, operation: Operation) -> Outcome:
        """Return the field of that name."""
        found: Outcome = getattr(self, operation)
        return found

    def row(self, operation: Operation, names: Sequence[str] = (), *, doubt: str = "") -> HoldingRow:
        """Describe what happens to these things. ``doubt``: why it is not known whether the site has any."""
        action, consequence = self.outcome(operation)
        more = len(names) - NAMES_SHOWN_MAX
        shown = ", ".join(names[:NAMES_SHOWN_MAX]) + f" and {more} more" * (more > 0)
        what = (self.statement or f"{self.title} ({{}})").format(shown) if shown else self.title
        text = "; ".join(filter(None, (f"it may have {what}: {doubt}" if doubt else what, consequence)))
        return HoldingRow(kind=self.name, action=action, names=[*names], text=text)


LOCAL_MODELS: Final = HoldingKind(
    name="local_models",
    depends_on_data=False,
    title="models that it serves to local applications",
    deploy=Outcome("warn", "requests for these will go to other sites, and fail if none serves them"),
    drain=Outcome(
        "hand over", "it serves only what no other site can, and /v2/health/ready tells load balancers to avoid it"
    ),
    move=PLAN,
    retire=Outcome("hand over", "point those applications at another site"),
    backup=Outcome("hand over", "their files come from other sites, or from the backup if none has them"),
    restore=Outcome("hand over", "it fetches those that the backup lacks from other sites"),
    paths=lambda settings: settings.blobs_dir.glob("*/*"),
)
ONLY_SERVED: Final = HoldingKind(
    name="only_served",
    title="models that no other site serves",
    statement="no other site serves {}",
    deploy=PLAN,
    drain=Outcome("warn", "unless another site takes over their replicas, other sites' requests for them fail"),
    move=PLAN,
    retire=Outcome("refuse", "deploy them at another site that is not drained, or remove them"),
    backup=KEEP,
    restore=KEEP,
    is_known_to_members=True,
)
ONLY_COPIES: Final = HoldingKind(
    name="only_copies",
    title="model files that no other site has",
    statement="no other running site has the files of {}",
    deploy=KEEP,
    drain=KEEP,
    move=PLAN,
    retire=Outcome("warn", "first deploy them at another site (atoll apply), or else push them again later"),
    backup=Outcome("warn", "keep your own copies, or leave out --without-files"),
    restore=Outcome("warn", "push them again, if there are any"),
    is_known_to_members=True,
    paths=LOCAL_MODELS.paths,
)
DATASET_COPIES: Final = HoldingKind(
    name="dataset_copies",
    depends_on_data=False,
    title="copies of shared datasets",
    deploy=KEEP,
    drain=KEEP,
    move=PLAN,
    retire=Outcome("warn", "choose another site for each with atoll dataset keep NAME"),
    backup=Outcome("hand over"),
    restore=Outcome("hand over"),
    is_known_to_members=True,
)
ONLY_DATASET_COPIES: Final = HoldingKind(
    name="only_dataset_copies",
    depends_on_data=False,
    title="shared datasets that no other site has",
    statement="no other running site keeps a complete copy of the shared datasets {}",
    deploy=KEEP,
    drain=KEEP,
    move=PLAN,
    retire=Outcome("refuse", "add a holder with atoll dataset keep NAME --sites SITE, or remove them"),
    backup=Outcome("warn", "keep your own files, or leave out --without-files"),
    restore=Outcome("warn", "push them again, if there are any"),
    is_known_to_members=True,
    paths=LOCAL_MODELS.paths,
)
GUESTS: Final = HoldingKind(
    name="guests",
    title="sites that can call no other",
    statement="it is the only site that these can call: {}",
    deploy=KEEP,
    drain=KEEP,
    move=KEEP,
    retire=Outcome("refuse", "add another hub"),
    backup=KEEP,
    restore=KEEP,
    is_known_to_members=True,
)
RENEWALS: Final = HoldingKind(
    name="renewals",
    title="sites that have no other issuer",
    statement="it is the only issuer, so these sites cannot renew their certificates without it: {}",
    deploy=KEEP,
    drain=KEEP,
    move=KEEP,
    retire=Outcome("warn", "add another with atoll issuer add NAME"),
    backup=KEEP,
    restore=KEEP,
    is_known_to_members=True,
)
VOTES: Final = HoldingKind(
    name="committees",
    title="votes in jobs",
    statement="it votes in the jobs {}",
    deploy=KEEP,
    drain=Outcome("hand over"),
    move=PLAN,
    retire=Outcome(
        "warn",
        "another site takes over its vote by itself once it is revoked. Keep the other sites running until then;"
        " if a job waits, atoll job show ID says for which site",
    ),
    backup=KEEP,
    restore=Outcome("hand over", "it does not vote in training jobs until it has their state from other sites"),
    is_known_to_members=True,
)
TRAINING: Final = HoldingKind(
    name="training",
    depends_on_data=False,
    title="data for running jobs",
    deploy=KEEP,
    drain=Outcome("warn", "it trains no new round until it is undrained, so jobs that need it wait or fail"),
    move=PLAN,
    retire=Outcome("warn", "those jobs go on only if enough other sites have data"),
    backup=KEEP,
    restore=KEEP,
)
BUDGETS: Final = HoldingKind(
    name="budgets",
    depends_on_data=False,
    title="privacy budgets",
    deploy=KEEP,
    drain=KEEP,
    move=KEEP,
    retire=Outcome(
        "warn", "other budgets may wait for what it has spent, unless you give --successor or --no-successor"
    ),
    backup=KEEP,
    restore=Outcome(
        "warn", "nothing with epsilon leaves until witnesses or you confirm the ledgers (atoll audit report)"
    ),
)
STREAMS: Final = HoldingKind(
    name="streams",
    depends_on_data=False,
    title="streams",
    deploy=Outcome("refuse", "they stop without it"),
    drain=Outcome("keep", "they go on"),
    move=Outcome("refuse", "they stop without it"),
    retire=Outcome("warn", "they end with the site"),
    backup=KEEP,
    restore=KEEP,
)
EVENTS: Final = HoldingKind(
    name="events",
    title="undelivered events",
    deploy=KEEP,
    drain=KEEP,
    move=PLAN,
    retire=Outcome("refuse", "only this machine can deliver them, so let it run until its sinks have them"),
    backup=Outcome("warn", "only this machine can deliver them to their sinks"),
    restore=Outcome("warn", "those that the old machine has not delivered since are lost"),
    paths=lambda settings: settings.streams_dir.glob("outbox.db"),
)
TOTALS: Final = HoldingKind(
    name="totals",
    depends_on_data=False,
    title="totals of lines and zones",
    deploy=KEEP,
    drain=KEEP,
    move=PLAN,
    retire=Outcome("warn", "no other site has them; save them there with atoll stream counts --since DAY --csv"),
    backup=KEEP,
    restore=KEEP,
    paths=lambda settings: settings.state_dir.glob(settings.totals_path.name),
)
USAGE: Final = HoldingKind(
    name="usage",
    title="usage of applications without a copy",
    deploy=KEEP,
    drain=KEEP,
    move=PLAN,
    retire=Outcome("warn", "reports will lack it; save it there with atoll usage --since DAY --csv"),
    backup=KEEP,
    restore=KEEP,
    paths=lambda settings: settings.state_dir.glob(settings.usage_path.name),
)
DRAWINGS: Final = HoldingKind(
    name="drawings",
    depends_on_data=False,
    title="drawn lines and zones",
    deploy=KEEP,
    drain=KEEP,
    move=KEEP,
    retire=Outcome("warn", "draw them again at the site that gets its cameras"),
    backup=KEEP,
    restore=KEEP,
    paths=lambda settings: settings.identity_dir.glob(DRAWINGS_FILE),
)
SNAPSHOTS: Final = HoldingKind(
    name="snapshots",
    depends_on_data=False,
    title="snapshots of events",
    deploy=KEEP,
    drain=KEEP,
    move=PLAN,
    retire=Outcome("warn", "they expire only while the agent runs, so erase its disk"),
    backup=Outcome("warn", "a copy would outlast their time"),
    restore=Outcome("warn", "the earlier ones are gone"),
    paths=lambda settings: settings.streams_dir.glob(settings.snapshots_dir.name),
)
TEACHERS: Final = HoldingKind(
    name="teachers",
    depends_on_data=False,
    title="teachers",
    deploy=Outcome("refuse", "they would no longer label its samples"),
    drain=KEEP,
    move=Outcome("refuse", "they would no longer label its samples"),
    retire=Outcome("warn", "they end with the site"),
    backup=KEEP,
    restore=KEEP,
)
LABELS: Final = HoldingKind(
    name="labels",
    title="labelled samples",
    deploy=KEEP,
    drain=KEEP,
    move=PLAN,
    retire=Outcome("refuse", "no other site has them; save them there with atoll dataset export --labelled"),
    backup=Outcome("warn", "leave out --without-samples to include them"),
    restore=Outcome("warn", "they come back only from a backup that has them"),
    paths=lambda settings: settings.samples_dir.glob("*/samples.db"),
)
AWAITED_FEEDBACK: Final = HoldingKind(
    name="awaited_feedback",
    depends_on_data=False,
    title="requests that wait for feedback",
    deploy=KEEP,
    drain=KEEP,
    move=PLAN,
    retire=Outcome("warn", "no other site can take their feedback"),
    backup=Outcome("warn", "a restored site cannot take their feedback"),
    restore=Outcome("warn", "their feedback is refused"),
    paths=lambda settings: settings.samples_dir.glob("*/waiting/samples.db"),
)
AUDIT_LOG: Final = HoldingKind(
    name="audit_log",
    depends_on_data=False,
    title="the audit log",
    deploy=KEEP,
    drain=KEEP,
    move=KEEP,
    retire=Outcome("keep", "it stays on the site's disk"),
    backup=KEEP,
    restore=Outcome("warn", "it lacks the entries since the backup, which its witnesses report (atoll audit accept)"),
)
HISTORY: Final = HoldingKind(
    name="history",
    depends_on_data=False,
    title="the history of requests and load",
    deploy=KEEP,
    drain=KEEP,
    move=KEEP,
    retire=Outcome("keep", "it stays on the site's disk"),
    backup=Outcome("warn", "a restored site begins a new one"),
    restore=Outcome("warn", "it begins anew"),
    paths=lambda settings: settings.state_dir.glob(settings.history_path.name),
)

KINDS: Final = {kind.name: kind for kind in [*globals().values()] if isinstance(kind, HoldingKind)}
"""All of the above, in their order."""


def unknown_row(operation: Operation, why: str) -> HoldingRow:
    """Describe a site that cannot be asked: it may hold everything that the operation would harm."""
    own = (kind for kind in KINDS.values() if not kind.is_known_to_members)
    titles = ", ".join(kind.title for kind in own if kind.outcome(operation).action in ("warn", "refuse"))
    return HoldingRow(kind="", action="unknown", names=[], text=f"{why}, so it is not known whether it has {titles}")
