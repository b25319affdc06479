"""Tells the terminal of a joined site which models come and go, and which wait for its operator."""

import sys
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress

from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.cli.shared.site_queries import read_status
from agent.foundation.errors import AtollError
from agent.wire.answers.models import LocalModel

LOOK_S = 5.0
"""Soon enough for a person, and no load for an idle site."""
SETTLED = ("ready", "refused", "failing", "unloaded")
"""The states that are worth a line; the others pass by themselves."""


def describe_model(model: LocalModel) -> str:
    """Return a line with the model's state."""
    return clean(f"{model.name}:{model.version} is {model.state}{model.reason and ': '}{model.reason}")


class ModelChanges:
    """Remembers what the terminal has been told."""

    def __init__(self, models: Iterable[LocalModel]) -> None:
        self._told = {(model.name, model.version): model.state for model in models}

    def update(self, models: Sequence[LocalModel]) -> list[str]:
        """Return a line for each model that has settled in another state, or is gone."""
        present = {(model.name, model.version): model for model in models}
        lines = [clean(f"{':'.join(key)} is no longer served here") for key in self._told if key not in present]
        self._told = {key: state for key, state in self._told.items() if key in present}
        for key, model in present.items():
            if model.state in SETTLED and self._told.get(key) != model.state:
                self._told[key] = model.state
                lines.append(describe_model(model))
        return lines


@contextmanager
def reporting_changes(client: AdminClient, models: Iterable[LocalModel]) -> Iterator[None]:
    """Print the changes meanwhile; ``models``: those that were printed already."""
    changes, ended = ModelChanges(models), threading.Event()

    def report() -> None:
        while not ended.wait(LOOK_S):
            with suppress(AtollError, OSError):  # the site restarts, or the terminal is gone
                status = read_status(client)
                if status.state != "starting" and not ended.is_set():
                    for line in changes.update(status.models):
                        print(line, file=sys.stderr, flush=True)

    threading.Thread(target=report, daemon=True).start()
    try:
        yield
    finally:
        ended.set()
