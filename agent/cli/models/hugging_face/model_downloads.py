"""What a download has to know about the models that only features can push."""

# ruff: noqa: ARG002 - the subclasses use the arguments

from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

from agent.cli.models.push_options import PushOptions
from agent.cli.shared.client import AdminClient
from agent.foundation.errors import UsageError

Fetch = Callable[[Iterable[str]], None]
"""Puts files of the repository into the folder of the download."""
ChooseFiles = Callable[[Mapping[str, int], str, Fetch, Path], Path]
"""As ``needed_files.fetch_needed``; the first argument has the size of each file."""
LACKS_FEATURE: Final = "this program lacks the feature that serves such models"


class FolderDownload:
    """Finds no model in a folder of transformers. A feature replaces it."""

    def fetch_converted(self, names: Collection[str], wanted: str, fetch: Fetch, folder: Path) -> bool:
        """Fetch the settings; if they are those of a model that is converted, fetch its weights and return True."""
        return False

    def runs_unconverted(self, root: Path) -> bool:
        """Whether sites can run the model with these settings as it is."""
        return False

    def explain_refusal(self, root: Path) -> str:
        """Return why a model with weights and these settings is neither converted nor run as it is."""
        return LACKS_FEATURE

    def check_weights(self, sizes: Mapping[Path, int], root: Path, precision: str | None, *, has_task: bool) -> None:
        """Raise ``UsageError`` if the model with these files would be too large, or cannot be converted here.

        ``has_task``: whether the push has ``--task`` or ``--defaults``.
        """


class GgufDownload:
    """Refuses GGUF files. A feature replaces it."""

    def wants_projector(self, options: PushOptions) -> bool:
        """Whether the push takes the file with which the model reads pictures from the repository."""
        return False

    def find_projector(self, name: str, names: Collection[str]) -> str:
        """Return the projector for a file among the repository's ``names``; empty if it has none."""
        return ""

    def add_projector(self, options: PushOptions, projector: Path) -> PushOptions:
        """Return the options with the downloaded projector."""
        return options

    def would_convert(self, client: AdminClient, options: PushOptions) -> bool:
        """Whether the push would try to convert a model in one file."""
        return False

    def check_parts(
        self, parts: Mapping[Path, int], precision: str | None, converts: Callable[[], bool], *, has_projector: bool
    ) -> None:
        """Raise ``UsageError`` if GGUF files of these sizes cannot be pushed; ``converts``: as ``would_convert``."""
        raise UsageError(f"{min(parts)} cannot be pushed", why=LACKS_FEATURE)
