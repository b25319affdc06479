"""The options that all pushes have. Each format of models declares its own."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self, TypeVar, cast

from agent.cli.shared.catalog_document_submission import SignerScope
from agent.logic.identity.claims import Tier
from agent.wire.model_kinds import ModelKind

FormatOptions = TypeVar("FormatOptions")


@dataclass(frozen=True, slots=True, kw_only=True)
class PushOptions:
    """What to publish, and where. ``commands.txt`` explains the fields that are options of ``atoll model push``."""

    file: Path
    name: str
    version: str | None = None
    upstream: str | None = None

    # How it is prepared
    precision: str | None = None
    wheels: Path | None = None
    of_formats: Mapping[type, Any] = field(default_factory=dict)
    """The formats' own options, by their dataclasses."""

    # Where it is served
    residency: tuple[str, ...] | None = None
    no_deploy: bool = False
    sites: tuple[str, ...] = ()
    everywhere: bool = False
    replicas: int = 0
    replicas_max: int = 0
    replicas_min: int | None = None
    idle: float | None = None
    """Seconds."""
    tiers: tuple[Tier, ...] = ()
    regions: tuple[str, ...] = ()
    jurisdictions: tuple[str, ...] = ()
    gpu: bool = False
    memory_min: int = 0
    """Bytes."""
    power_min: float = 0.0
    """Watts."""

    # Checks, and the wait for the sites
    reset_options: bool = False
    confirm_tensors: bool = False
    golden: Path | None = None
    no_check: bool = False
    no_wait: bool = False
    allow_paused: bool = False
    timeout: float | None = None
    """Seconds; without it, ``patience`` applies."""

    # No options of the command
    patience: float = 120.0
    """Seconds for which the push waits for the sites without any progress."""
    source: str | None = None
    """Where the model is from, if the name of ``file`` does not say it."""
    stated_by_folder: tuple[str, ...] = ()
    """Options that need not be repeated, because the model's folder says the same."""
    client_options: Sequence[str] | None = None
    """The options with which ``agent.client`` has checked a fitted model, and made ``file`` of it."""
    receipt: Path | None = None
    """A file that gets the version and its digest before they are published, in case the caller is killed."""
    scope: SignerScope = field(default_factory=SignerScope)
    """What the signer may do; the push finds that out."""
    kind: ModelKind | None = None
    """Set by a format if the options alone say what is published."""
    first_sites: tuple[str, ...] = ()
    """Set by a format if a new model without a place is for other sites than this one."""
    pushed_with: tuple[str, ...] = ()
    """See ``ModelVersion``; the push asks the formats for it."""

    def get(self, options_type: type[FormatOptions]) -> FormatOptions:
        """Return the options of one format."""
        return cast("FormatOptions", self.of_formats.get(options_type) or options_type())

    def change(self, options_type: type[Any], **changes: object) -> Self:
        """Return a copy in which some options of one format have other values."""
        changed = replace(self.get(options_type), **changes)
        return replace(self, of_formats={**self.of_formats, options_type: changed})
