"""``serve``: what ``atoll serve`` does, for a notebook."""

from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from agent.cli.models.model_source import default_name
from agent.cli.serve.start import start_serving
from agent.client.client import Client

if TYPE_CHECKING:
    from agent.cli.serve.served_model import ServedModel

_served: dict[str, "ServedModel"] = {}
"""The latest of each name. A cell that runs again replaces its model, and one ``stop`` then suffices."""


class LocalClient(Client):
    """A client of the user's local site, which ``serve`` returns. As a context manager, it calls ``stop`` at the end.

    Attributes:
        model: the name under which the model is served.
        url: the site's HTTP endpoint.
        request: a command of curl that asks the model.
    """

    def __init__(self, served: "ServedModel", *, quiet: bool) -> None:
        super().__init__(served.config, token=served.access.token or None, quiet=quiet)
        self._served = served
        self.model = served.name
        self.url = served.url
        self.request = served.example.command

    def __repr__(self) -> str:
        """Name the model and its address."""
        return f"<Client of the local site, for {self.model} at {self.url}>"

    def __enter__(self) -> Self:
        """Serve until the block ends."""
        return self

    def __exit__(self, *_: object) -> None:
        """Call ``stop``."""
        self.stop()

    def ui(self) -> str:
        """Return a link to the web UI, which works once."""
        return self._served.page_link()

    def stop(self) -> None:
        """Stop serving the model. The site ends with its last model."""
        self._served.stop()


def serve(
    model: object,
    name: str | None = None,
    *,
    port: int | None = None,
    refresh: bool = False,
    timeout_s: float | None = 600.0,
    quiet: bool = False,
    **options: Any,
) -> LocalClient:
    """Serve a model on this machine until ``stop`` or the end of this process, and return a client of its site.

    Args:
        model: whatever ``Client.push`` takes.
        name: by default that of its file, or of its class in lower case.
        port: for HTTP; by default 8000, or a free one.
        refresh: download and convert a file again, although an earlier start has done so.
        timeout_s: how long loading the model may take; None: until 10 minutes pass without progress.
        quiet: show no progress.
        options: those of ``Client.push``, such as ``rows`` or ``example``.
    """
    file = Path(model) if isinstance(model, str | PathLike) else None
    if name is None:
        name = default_name(file or Path(type(model).__name__.lower()), is_upstream=bool(options.get("upstream")))

    def push(config: Path, all_options: dict[str, Any]) -> None:
        Client(config, quiet=quiet).push(model, name, **all_options)

    former = _served.get(name)
    is_own = former is not None and not former.is_stopped
    served = start_serving(
        file, name, options, push, port=port, refresh=refresh, timeout_s=timeout_s, replaces_own=is_own
    )
    if former is not None:
        former.stop()
    _served[name] = served
    return LocalClient(served, quiet=quiet)
