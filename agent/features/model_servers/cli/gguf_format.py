"""Decides whether a GGUF model is published as it is, for llama-server, or converted so that all sites can serve it."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent.cli.models.formats.model_format import ModelFormat, PreparedModel, Push, check_no_wheels
from agent.cli.models.model_files import ModelFile
from agent.cli.models.push_documents import plan_sites, present_deployment
from agent.cli.models.push_options import PushOptions
from agent.cli.models.removal_confirmation import NAMES_SHOWN_MAX
from agent.cli.shared.catalog_document_submission import find_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.reporting import note
from agent.features.language.cli.language_conversion import GOLDEN, converted
from agent.features.model_servers.cli.gguf_files import check_sizes, is_gguf, open_gguf
from agent.features.model_servers.drivers.gguf_header import read_header, task_of
from agent.features.model_servers.logic.base_outlines import list_base_names, outline_gguf
from agent.foundation.errors import UsageError
from agent.logic.serving.language_tasks import GENERATE
from agent.wire.answers.publishing import PresentDeployment
from agent.wire.catalog_documents import BaseOutline, ModelVersion
from agent.wire.model_kinds import GGUF, LANGUAGE, ModelKind

Files = tuple[ModelFile, ...]
_NOT_ONE_FILE = "a model with a projector or in parts cannot be converted"
_INSTALL = (
    "install llama.cpp's llama-server at a site and restart its agent, or name sites that have it with --sites;"
    " --as-is publishes the model for sites that get it later"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class GgufOptions:
    """For a GGUF model."""

    projector: Path | None = None
    as_is: bool = False
    convert: bool = False


@dataclass(frozen=True, slots=True)
class Sites:
    """The living sites that a push is for."""

    able: tuple[str, ...]
    """The sites that have llama-server."""
    lacking: tuple[str, ...]
    can_try: bool
    """Whether the pushing site has llama-server."""
    former: ModelKind | None
    """The kind of the version that is pushed again, or else of the deployed one."""


def _recognizes(options: PushOptions) -> bool:
    return is_gguf(options.file)


def _prepare(push: Push) -> PreparedModel:
    options = push.options
    check_no_wheels(options)
    model = gguf_model(push.client, options, lambda path: converted(path, push.report_comparison, options.precision))
    kind, files, can_be_tried = push.stack.enter_context(model)
    outline = _read_outline(options, files) if kind is GGUF else None
    return PreparedModel(kind, files, GOLDEN, can_be_tried=can_be_tried, outline=outline)


def _read_outline(options: PushOptions, files: Files) -> BaseOutline:
    headers = (read_header(file.content.fileno()) for file in files)
    parts = [header for header in headers if not header.is_projector]
    shapes = {name: shape for part in parts for name, shape in zip(part.tensors, part.shapes, strict=True)}
    names = list_base_names(options.source, Path(files[0].name).name, str(parts[0].values.get("general.name", "")))
    return outline_gguf(parts[0].architecture, names, shapes, generates=task_of(parts) == GENERATE)


@contextmanager
def gguf_model(
    client: AdminClient, options: PushOptions, convert: Callable[[Path], AbstractContextManager[Files]]
) -> Iterator[tuple[ModelKind, Files, bool]]:
    """Open the files to publish; the last value says whether this site can try them.

    Raises:
        UsageError: no site that it is for could serve the model; says why.
    """
    own = options.get(GgufOptions)
    with ExitStack() as stack:
        files = open_gguf(options.file, own.projector, stack)
        path = Path(files[0].name)
        if _must_convert(options, files):
            yield LANGUAGE, stack.enter_context(convert(path)), True
            return
        sites = _sites(client, options)
        if not own.as_is and len(files) == 1 and (reason := _why_converted(sites)):
            try:
                converted_files = stack.enter_context(convert(path))
            except UsageError as error:
                if not sites.able:
                    mend = f"{error.mend}. To serve it as it is, {_INSTALL}"
                    raise UsageError(error.what, why=error.why, mend=mend) from None
            else:
                _note(f"it is converted, because {reason}; --as-is leaves it to llama-server")
                yield LANGUAGE, converted_files, True
                return
        if not (sites.able or own.as_is or sites.former is GGUF):
            what = f"{options.file} needs llama-server, and none of its sites has it"
            raise UsageError(what, why=_NOT_ONE_FILE, mend=_INSTALL)
        check_sizes(files)
        _note_gaps(options, sites, client.this_site)
        yield GGUF, files, sites.can_try


def would_convert(client: AdminClient, options: PushOptions) -> bool:
    """Whether ``gguf_model`` would try to convert a model in one file."""
    own = options.get(GgufOptions)
    if own.as_is or own.projector:
        return False
    return _must_convert(options, ()) or bool(_why_converted(_sites(client, options)))


def _must_convert(options: PushOptions, files: Files) -> bool:
    """Whether an option asks for what only a converted model has."""
    own = options.get(GgufOptions)
    given = {"--convert": own.convert, "--golden": options.golden, "--precision": options.precision}
    option = next(filter(given.get, given), "")
    if option and (own.as_is or len(files) > 1):
        raise UsageError(
            f"{option} is only for a GGUF file that is converted",
            why="--as-is is given too" if own.as_is else _NOT_ONE_FILE,
            mend="leave it out",
        )
    return bool(option)


def _why_converted(sites: Sites) -> str:
    """Return why a single file should be converted if possible; empty if it should be published as it is."""
    if sites.former is GGUF:
        return ""
    if sites.former is LANGUAGE:  # applications rely on its answers, and on its golden question
        return "the version before it is"
    if sites.lacking:
        return f"there is no llama-server at {_names(sites.lacking)}"
    return "" if sites.able else "none of its sites is known to have llama-server"


def _note_gaps(options: PushOptions, sites: Sites, this_site: str) -> None:
    if sites.lacking:
        _note(f"there is no llama-server at {_names(sites.lacking)}; requests are forwarded from there")
    if not (sites.can_try or options.no_check):
        _note(f"it is not tried before it is published, because {this_site} has no llama-server")


def _sites(client: AdminClient, options: PushOptions) -> Sites:
    placed = PresentDeployment.read(client.get("/1/publishing", model=options.name))
    plan = plan_sites(client, options, GGUF)
    present = present_deployment(placed)
    numbers = filter(None, (options.version, present and present.version))
    known = (find_body(client, ModelVersion, "model", f"{options.name}:{number}") for number in numbers)
    former = next((body.kind for body in known if body is not None), None)
    if plan.lacking is None:  # an older agent
        return Sites((), tuple(plan.expected), False, former)
    return Sites(tuple(plan.expected), tuple(plan.lacking), placed.has_llama_server, former)


def _names(sites: tuple[str, ...]) -> str:
    return abridged([clean(site) for site in sites], NAMES_SHOWN_MAX)


def _note(text: str) -> None:
    note(f"atoll: {text}")


def _list_parts(path: Path) -> list[Path]:
    if not is_gguf(path):
        return []
    with ExitStack() as stack:
        return [Path(part.name) for part in open_gguf(path, None, stack)]


FORMAT: Final = ModelFormat(
    recognizes=_recognizes,
    prepare=_prepare,
    list_files=_list_parts,
    takes_precision=_recognizes,
    options=GgufOptions,
    why_refused="it is only for GGUF files",
)
