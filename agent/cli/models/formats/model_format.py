"""What a format of models tells the push, and what it gets from it."""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from agent.cli.models.hugging_face.model_downloads import ChooseFiles
from agent.cli.models.model_files import ModelFile
from agent.cli.models.push_options import PushOptions
from agent.cli.shared.client import AdminClient
from agent.cli.shared.reporting import current_reporter
from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import BaseOutline, GpuNeeds, ModelVersion
from agent.wire.model_kinds import ModelKind


class NotConverted(UsageError):
    """A converter cannot handle this model, which transformers itself may still run."""


@dataclass(frozen=True, slots=True)
class Push:
    """A push whose files are on this machine."""

    client: AdminClient
    options: PushOptions
    stack: ExitStack
    """Takes the open and temporary files, until the model is published."""
    may_run_code: bool
    """See ``PushSigner``."""

    @property
    def report_comparison(self) -> Callable[[str], None] | None:
        """What shows the comparison of a converted model with its original; None if there is to be none."""
        return None if self.options.no_check else current_reporter().finding


@dataclass(frozen=True, slots=True)
class PreparedModel:
    """What a push uploads."""

    kind: ModelKind
    files: Sequence[ModelFile]
    default_golden: str = ""
    """The golden question of a version that has no other."""
    upstream: str = ""
    """See ``ModelVersion``."""
    can_be_tried: bool = True
    """Whether the site has what it needs for a trial."""
    facts: Mapping[str, Any] = field(default_factory=dict)
    """Further keys for ``--json``."""
    gpu_needs: GpuNeeds | None = None
    """This and the next three: see ``ModelVersion``."""
    base: str = ""
    outline: BaseOutline | None = None
    engine_options: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelFormat:
    """One way to publish files. Only ``recognizes`` and ``prepare`` are needed.

    Its functions raise ``UsageError`` for what the user has to change. All but ``prepare`` may be called for models
    of other formats, too.
    """

    recognizes: Callable[[PushOptions], bool]
    """Whether the model is of this format. The first format that says so prepares it."""
    prepare: Callable[[Push], PreparedModel]
    """Checks or converts the model, and opens the files to publish."""
    unwrap: Callable[[PushOptions, ExitStack], PushOptions] = lambda options, _: options
    """Finds the model in a container, before anything else, and adds the options that the container states."""
    takes_over: Callable[[PushOptions], bool] = lambda _: False
    """Whether it prepares the model if the format that has recognized it raises ``NotConverted``."""
    list_files: Callable[[Path], Sequence[Path]] = lambda _: ()
    """Returns all files of a model that is named by one of them; nothing for the models of other formats."""

    # --- common options that only some formats have a use for ---
    takes_precision: Callable[[PushOptions], bool] = lambda _: False
    """Whether it is this format that judges ``--precision`` for the model."""
    takes_wheels: bool = False
    """Otherwise ``--wheels`` is refused after ``prepare``; before long work, call ``check_no_wheels`` yourself."""
    tasks: Collection[str] = ()
    """The values of ``--task`` that it serves."""

    # --- its own options ---
    options: type | None = None
    """Their dataclass, for ``PushOptions.get``. Its fields are named after the flags, and have their defaults."""
    why_refused: str = ""
    """If set, its options are refused for the models of other formats, for this reason."""
    check_before_download: Callable[[PushOptions], PushOptions] = lambda options: options
    """Checks what it can at once, since a download and a conversion can take an hour. It may complete its options."""
    consult_site: Callable[[AdminClient, PushOptions], PushOptions] = lambda _, options: options
    """As ``check_before_download``, for what depends on the catalog or on the sites. ``PushOptions.scope`` is set."""
    choose_download: Callable[[PushOptions], ChooseFiles | None] = lambda _: None
    """Returns what selects a repository's files and checks their sizes, if an option has chosen this format."""
    check_after_download: Callable[[PushOptions], None] = lambda _: None
    """Checks what had to wait for a download."""
    check_options: Callable[[PushOptions], None] = lambda _: None
    """Checks that its options fit the model, once the files are here."""
    list_lasting_options: Callable[[PushOptions], Sequence[str]] = lambda _: ()
    """Returns the given options that change the answers, for ``ModelVersion.pushed_with``."""
    must_repeat: Callable[[str, PushOptions, ModelVersion], bool] = lambda *_: False
    """Whether an entry in ``pushed_with`` of the deployed version is its own, and matters for the new one too."""


def check_no_wheels(options: PushOptions) -> None:
    """Raise ``UsageError`` if ``--wheels`` is given."""
    if options.wheels is not None:
        raise UsageError(
            f"--wheels does nothing for {options.file}",
            why="only Python models and tabular models have packages",
            mend="leave it out",
        )
