"""What the pushes with ``--engine`` and with ``--base`` have in common."""

from collections.abc import Iterator
from contextlib import contextmanager

from agent.cli.models.formats.task_options import TaskOptions
from agent.cli.models.hugging_face.download import is_on_hub
from agent.cli.models.push_options import PushOptions
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.features.model_servers.cli.gguf_format import GgufOptions
from agent.foundation.errors import UsageError


def check_no_conversion(options: PushOptions, flag: str) -> None:
    """Raise ``UsageError`` if an option is given that ``flag`` makes pointless."""
    task, gguf = options.get(TaskOptions), options.get(GgufOptions)
    given = {
        "--upstream": options.upstream,
        "--precision": options.precision,
        "--wheels": options.wheels,
        "--golden": options.golden,
        "--task": task.task,
        "--defaults": task.defaults,
        "--projector": gguf.projector,
        "--as-is": gguf.as_is,
        "--convert": gguf.convert,
    }
    if other := next(filter(given.get, given), ""):
        raise UsageError(
            f"{other} does nothing beside {flag}", why="an engine gets the files as they are", mend="leave it out"
        )


def may_inherit(options: PushOptions) -> bool:
    """Whether the push takes the engine or the base of the version before. A single file can have neither."""
    is_other_kind = options.upstream is not None or options.get(GgufOptions).as_is
    return not (options.reset_options or is_other_kind) and (is_on_hub(options.file) or options.file.is_dir())


@contextmanager
def explain_inherited(flags: str, former: str) -> Iterator[None]:
    """Say that the push takes these flags from the version ``former``, also in an error that they cause."""
    flags = clean(flags)
    try:
        yield
    except UsageError as error:
        mend = f"{error.mend}; " if error.mend else ""
        mend += f"or add --reset-options, since the push takes {flags} from {former}"
        raise UsageError(error.what, why=error.why, mend=mend) from None
    note(f"atoll: it is pushed with {flags}, as {former} was; --reset-options leaves that out")
