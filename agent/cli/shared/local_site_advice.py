"""What commands say about the sites of ``atoll serve`` that this user has, but that they do not use."""

import shlex
from functools import cache

from agent.cli.shared.local_site_folder import LocalSiteFolder, list_member_sites, name_sites, own_local_site
from agent.cli.shared.reporting import note
from agent.foundation.errors import AtollError


def raise_if_site_exists(kind: type[AtollError]) -> None:
    """For a command that has found no site: raise an error of this kind if there are stopped ones, or several."""
    joined, local = list_member_sites(), own_local_site()
    if len(running := [folder for folder in joined if folder.is_running()]) > 1:
        raise kind("several sites run on this machine", mend="\n".join(map(_advise_on_choice, running)))
    if running or local.is_running():  # the command does not mean it
        return
    starts = [f"`atoll serve --join {folder.name}` starts {folder.name}" for folder in joined]
    if local.has_certificate():
        starts.append(
            "`atoll serve MODEL` starts the local site" + ", and its cluster's models" * local.is_in_cluster()
        )
    if starts:
        raise kind(
            f"the site {name_sites(joined)} is not running"
            if len(joined) == 1
            else "no site of this machine is running",
            why="a site of `atoll serve` runs only as long as that command",
            mend="\n".join([*starts, "if an agent runs with other settings, name its --config"]),
        )


def warn_of_separate_site() -> None:
    """Before the local site starts: warn if the user probably means a cluster that this machine has joined."""
    if not own_local_site().is_in_cluster() and (joined := name_sites(list_member_sites())):
        note(
            f"atoll: WARNING: this model will not be served by {joined}, with which this machine has joined a cluster."
            " It gets a separate site, with its own port, tokens and web UI.\n"
            "To serve it in the cluster, stop this command, and run it at the cluster's first site."
        )


def note_unused_sites() -> None:
    """For a command that uses a lone local site: name the joined sites that run beside it."""
    if (local := own_local_site()).is_running() and not local.is_in_cluster():
        for folder in filter(LocalSiteFolder.is_running, list_member_sites()):
            _note_once(f"atoll: using the separate site of `atoll serve`; {_advise_on_choice(folder)}")


def _advise_on_choice(folder: LocalSiteFolder) -> str:
    return f"for {folder.name}, add --config {shlex.quote(str(folder.config))}"


@cache
def _note_once(text: str) -> None:
    """A command may open several clients."""
    note(text)
