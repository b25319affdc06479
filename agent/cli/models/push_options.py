"""The options of a push."""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path

from agent.cli.shared.catalog_document_submission import SignerScope
from agent.logic.identity.claims import Tier


@dataclass(frozen=True, slots=True, kw_only=True)
class PushOptions:
    """What to publish, and where. ``commands.txt`` explains the fields that are options of ``atoll model push``."""

    file: Path
    name: str
    version: str | None = None
    upstream: str | None = None

    # Language models, and others from Hugging Face
    projector: Path | None = None
    as_is: bool = False
    convert: bool = False
    precision: str | None = None
    reduced_decoding: Path | None = None
    task: str | None = None
    defaults: str | None = None
    query_prefix: str | None = None
    document_prefix: str | None = None

    # Models of tables, and code
    columns: tuple[str, ...] | None = None
    classes: tuple[str, ...] | None = None
    categories: Sequence[tuple[str, tuple[str, ...]]] | None = None
    target: str | None = None
    rows: Path | None = None
    answers: Path | None = None
    types: Sequence[str] | None = None
    missing: str | None = None
    runtime: str | None = None
    saved_with: tuple[str, ...] | None = None
    code: Path | None = None
    trust: tuple[str, ...] | None = None
    wheels: Path | None = None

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
    timeout: float = 120.0
    """Seconds."""

    # No options of the command
    source: str | None = None
    """Where the model is from, if the name of ``file`` does not say it."""
    stated_by_folder: tuple[str, ...] = ()
    """Options that the signature in a folder of MLflow makes unnecessary."""
    client_options: Sequence[str] | None = None
    """The options with which ``agent.client`` has checked a fitted model, and made ``file`` of it."""
    receipt: Path | None = None
    """A file that gets the version and its digest before they are published, in case the caller is killed."""
    scope: SignerScope = field(default_factory=SignerScope)
    """What the signer may do; the push finds that out."""


def read_push_options(args: argparse.Namespace) -> PushOptions:
    """Return the options of a parsed ``atoll model push``."""
    names = {option.name for option in fields(PushOptions)}
    return PushOptions(**{name: value for name, value in vars(args).items() if name in names})
