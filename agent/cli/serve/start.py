"""Where the command and the client begin.

It imports little, so that it loads on any system, and so that the agent starts while this process loads the rest.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from agent.cli.shared.local_site_advice import warn_of_separate_site
from agent.cli.shared.local_site_folder import own_local_site
from agent.drivers.system.platforms import require_linux
from agent.foundation.errors import AtollError, UsageError
from agent.foundation.valid_name_patterns import MODEL

if TYPE_CHECKING:
    from agent.cli.serve.served_model import Push, ServedModel


def require_platform() -> None:
    """Raise ``UsageError`` unless a site can run on this system."""
    require_linux(
        "serving a model",
        why="it starts a site, whose sandbox only Linux has",
        mend="use a Linux machine, WSL 2 or a container; or `atoll login` to a cluster, and push the model there",
    )


def start_serving(
    file: Path | None,
    name: str,
    options: Mapping[str, Any],
    push: "Push",
    *,
    port: int | None,
    host: str | None = None,
    plain_http: bool = False,
    refresh: bool,
    timeout_s: float | None,
    replaces_own: bool = False,
) -> "ServedModel":
    """Start the local site if need be, and return when the model answers. A failure leaves no process behind.

    Args:
        file: what is pushed; None if the model is in memory.
        name: under which it is served.
        options: of the push.
        push: called unless an earlier start has pushed the same.
        port: for HTTP; None takes a free one.
        host: for HTTP and gRPC; None takes that of the settings, or loopback.
        plain_http: listen beyond loopback without TLS.
        refresh: push in any case.
        timeout_s: for loading the model; None: as long as it makes progress.
        replaces_own: the caller itself serves a model of this name. Anybody else's is never replaced.
    """
    require_platform()
    if not MODEL.fullmatch(name):
        raise UsageError(f"{name!r:.80} is not a model's name", mend="use up to 64 letters, digits and . _ -")
    from agent.cli.serve.local_site import LocalSite  # noqa: PLC0415 - it imports only on Linux
    from agent.cli.serve.site_settings import HttpAddress  # noqa: PLC0415 - the same

    warn_of_separate_site()
    site = LocalSite(own_local_site(), name, HttpAddress(host, port, plain_http))
    try:
        from agent.cli.serve.served_model import ServedModel  # noqa: PLC0415 - it takes half a second

        return ServedModel(site, file, options, push, refresh=refresh, replaces_own=replaces_own, timeout_s=timeout_s)
    except BaseException as error:
        site.leave()
        from agent.logic.catalog.hybrid_clock import IN_THE_FUTURE  # noqa: PLC0415 - as above

        if isinstance(error, AtollError) and IN_THE_FUTURE in error.why:
            raise UsageError(
                "the local site can publish nothing, because this machine's clock was ahead at an earlier start",
                why=error.why.partition(";")[0],
                mend=f"wait that long, or delete {site.folder.path}; the site then converts its models again",
            ) from error
        raise
