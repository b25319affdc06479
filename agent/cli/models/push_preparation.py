"""Takes a push through the formats of models, from its options to the files to publish."""

from contextlib import ExitStack
from dataclasses import fields, replace
from functools import partial

from agent.cli.models.formats.model_format import ModelFormat, NotConverted, PreparedModel, Push, check_no_wheels
from agent.cli.models.formats.registry import list_formats
from agent.cli.models.formats.task_options import TaskOptions
from agent.cli.models.hugging_face.download import downloaded, is_on_hub
from agent.cli.models.hugging_face.file_sizes import SizeCheck
from agent.cli.models.hugging_face.model_downloads import GgufDownload
from agent.cli.models.model_source import resolve_source
from agent.cli.models.push_documents import find_former_version
from agent.cli.models.push_options import PushOptions
from agent.cli.models.repeated_options import check_options_repeated, list_lasting_options
from agent.cli.models.result_labels import Label, check_within, find_labels, inherit
from agent.cli.shared.client import AdminClient
from agent.cli.shared.local_site_folder import LOCAL
from agent.cli.shared.reporting import note
from agent.cli.shared.site_queries import read_status
from agent.drivers.system.feature_registry import load_part
from agent.foundation.errors import UsageError


def complete_options(options: PushOptions, stack: ExitStack) -> PushOptions:
    """Return the options with what follows from them, after the checks that need neither the site nor a download."""
    if options.upstream is None:
        options = replace(options, file=resolve_source(options.file))
    for model_format in list_formats():
        options = model_format.unwrap(options, stack)
    for model_format in list_formats():
        options = model_format.check_before_download(options)
    return options


def consult_site(client: AdminClient, options: PushOptions) -> PushOptions:
    """Return the options with what follows from the catalog and the sites, before any download."""
    given = options.residency
    for model_format in list_formats():
        options = model_format.consult_site(client, options)
    if options.upstream is None and (labels := find_labels(client, options.file)):
        if given is None:
            options = replace(options, residency=_inherit_residency(client, options, labels))
        else:
            check_within(client, given, labels, "--residency")
    return replace(options, pushed_with=list_lasting_options(options))


def _inherit_residency(client: AdminClient, options: PushOptions, labels: list[Label]) -> tuple[str, ...]:
    """Return the places that the files allow, as far as the model would get them without their labels."""
    if options.residency:
        labels = [*labels, Label("its base", options.residency)]
    elif former := find_former_version(client, options):
        places = tuple(place for place in former.residency if place != LOCAL)
        labels = [*labels, Label(f"{former.name}:{former.version}", places)] if places else labels
    residency = inherit(client, labels, options.name)
    # The site of ``atoll serve`` is the machine that has the files. It gets a jurisdiction before others can join it.
    return (*residency, LOCAL) if read_status(client).jurisdiction == LOCAL else residency


def fetch_model(client: AdminClient, options: PushOptions, stack: ExitStack) -> PushOptions:
    """Download a model from Hugging Face, and return options that name its files; other options stay as they are."""
    if options.upstream is not None or not is_on_hub(options.file):
        return options
    check_no_wheels(options)
    gguf, chosen = load_part(GgufDownload)(), options.get(TaskOptions)
    wants_projector = gguf.wants_projector(options)
    use = SizeCheck(
        needs_folder=bool(chosen.task or chosen.defaults),
        precision=options.precision,
        converts_gguf=partial(gguf.would_convert, client, options),
        choose=next(filter(None, (model_format.choose_download(options) for model_format in list_formats())), None),
    )
    found = stack.enter_context(downloaded(options.file.as_posix(), use, wants_projector=wants_projector))
    fetched = replace(options, file=found.path, source=found.source)
    if found.projector is not None:
        fetched = gguf.add_projector(fetched, found.projector)
    for model_format in list_formats():
        model_format.check_after_download(fetched)
    return fetched


def prepare_model(push: Push) -> PreparedModel:
    """Return the files to publish, which exist until the push's stack is closed.

    Raises:
        UsageError: an option does not fit the model, or sites could not serve it.
    """
    options = push.options
    for model_format in list_formats():
        model_format.check_options(options)
    check_options_repeated(push.client, options)
    recognized = next(model_format for model_format in list_formats() if model_format.recognizes(options))
    check_no_foreign_options(options, recognized)
    _check_precision(options)
    try:
        return _prepare_as(recognized, push)
    except NotConverted as error:
        substitute = next((model_format for model_format in list_formats() if model_format.takes_over(options)), None)
        if substitute is None:
            raise
        note(f"atoll: the model is not converted: {error.why}")
    return _prepare_as(substitute, push)


def _prepare_as(model_format: ModelFormat, push: Push) -> PreparedModel:
    prepared = model_format.prepare(push)
    if not model_format.takes_wheels:
        check_no_wheels(push.options)
    return prepared


def check_no_foreign_options(options: PushOptions, recognized: ModelFormat) -> None:
    """Raise ``UsageError`` if an option is given that only the models of another format take."""
    for other in list_formats():
        if other is recognized or other.options is None or not other.why_refused:
            continue
        for option in fields(other.options):
            if getattr(options.get(other.options), option.name):
                flag = "--" + option.name.replace("_", "-")
                raise UsageError(f"{flag} does nothing for {options.file}", why=other.why_refused, mend="leave it out")


def _check_precision(options: PushOptions) -> None:
    if options.precision is None:
        return
    if options.upstream is None and any(model_format.takes_precision(options) for model_format in list_formats()):
        return
    raise UsageError(
        f"--precision does nothing for {options.file}",
        why="only models that generate text, make embeddings or do a Hugging Face task are rounded",
        mend="leave it out",
    )
