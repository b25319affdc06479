"""``atoll init --from``: the local site of ``atoll serve`` becomes the first site of a cluster.

``atoll join --from`` moves a site that is in a cluster already in the same way.

Its state is copied, the copy gets its certificate and its passphrase, and only then is the original deleted. The
identity arrives last, so a failure leaves the local site as it was.
"""

import argparse
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from agent.cli.shared.local_site_folder import LOCAL, LocalSiteFolder
from agent.cli.shared.local_site_settings import Sections, read_lasting_settings
from agent.cli.shared.output import ROWS_MAX, abridged
from agent.cli.site.new_site_files import add_settings, all_or_nothing, write_new_settings
from agent.config.initial_config_file import render_differences
from agent.config.settings import SiteSettings
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall
from agent.drivers.system.file_locks import FileLock, is_locked
from agent.drivers.system.keystore import FoundingResult
from agent.drivers.system.state_files import move_into_place, sync_path
from agent.foundation.errors import ConfigError, Refused, UsageError
from agent.foundation.state_entries import StateFile, StateFolder, is_state_entry
from agent.logic.identity.claims import Tier

LEFT_BEHIND = (StateFolder.IDENTITY, StateFolder.RUNTIME, StateFolder.PACKAGES, StateFile.MACHINE)
"""Not copied with the rest: the keys come last, and the agent makes the others again."""


@contextmanager
def stopped_local_site(path: Path) -> Iterator[LocalSiteFolder]:
    """Yield the folder of a local site, which cannot start meanwhile.

    Raises:
        UsageError: it is no such folder.
        Refused: the site runs.
    """
    folder = LocalSiteFolder(path)
    if not (keystore.has_stored_passphrase(folder.state / StateFolder.IDENTITY) or is_in_cluster(folder)):
        raise UsageError(
            f"there is no local site in {path}", mend="name the directory of `atoll serve`: ~/.local/state/atoll/local"
        )
    with FileLock(folder.change_lock):
        if is_locked(folder.running_lock):
            raise Refused("the local site runs", mend="stop `atoll serve` first")
        yield folder


def is_in_cluster(folder: LocalSiteFolder) -> bool:
    """Whether the site has joined a cluster, or admits others to its own."""
    identity = folder.state / StateFolder.IDENTITY
    is_open = folder.cluster_settings.exists() and (identity / "chain.pem").exists()
    return is_open and not keystore.has_stored_passphrase(identity)


def carried_settings(folder: LocalSiteFolder, args: argparse.Namespace) -> Sections:
    """Return the settings that the site takes along; raises ``ConfigError`` if they are wrong."""
    sections = read_lasting_settings(folder)
    sections.pop("site", None)
    if args.announce:
        sections.get("listen", {}).pop("announce", None)
    return sections


def write_carried_settings(config: Path, name: str, settings: SiteSettings, carried: Sections) -> bool:
    """Write a short settings file, unless there is one already; return whether it was written."""
    site = {"name": name, "state_dir": settings.state_dir}
    return write_new_settings(config, render_differences({"site": site, **carried}))


def take_over(
    folder: LocalSiteFolder,
    settings: SiteSettings,
    *,
    name: str,
    region: str,
    tier: Tier,
    jurisdiction: str,
    roles: tuple[str, ...],
    passphrase: str,
) -> FoundingResult:
    """Copy the local site into the state folder of ``settings``, with its new place and passphrase.

    Raises:
        ConfigError: the state folder is in use, or the files cannot be copied.
    """

    def certify(staged: Path) -> None:
        keys = keystore.load(staged)
        claims = replace(keys.identity.claims, name=name, region=region, tier=tier, jurisdiction=jurisdiction)
        # As after a rename, the deployments that name the local site go on selecting it.
        aliases = () if name == LOCAL else (LOCAL,)
        keystore.certify_own(keys, replace(claims, roles=roles, moves=claims.moves + 1, aliases=aliases), wall())
        keystore.replace_stored_passphrase(staged, passphrase)

    copy_state(folder, settings, certify)
    directory = settings.identity_dir
    return FoundingResult(keystore.load(directory), directory / "operator" / "root.key", directory / "admin.key")


def copy_state(folder: LocalSiteFolder, settings: SiteSettings, prepare_keys: Callable[[Path], object]) -> None:
    """Copy the site into the state folder of ``settings``; ``prepare_keys`` gets the copy of its identity first.

    Raises:
        ConfigError: the state folder is in use, or the files cannot be copied.
    """
    if settings.state_dir.resolve().is_relative_to(folder.path.resolve()):
        raise ConfigError(f"the state directory cannot be in {folder.path}", mend="name another with --state-dir")
    sources = [path for path in folder.state.iterdir() if is_state_entry(path.name) and path.name not in LEFT_BEHIND]
    targets = [settings.state_dir / path.name for path in sources]
    if used := [path for path in targets if path.is_file() or (path.is_dir() and any(path.iterdir()))]:
        raise ConfigError(f"{used[0]} exists already", mend="move it away, or choose another state directory")
    staged = settings.state_dir / StateFolder.FOUNDING
    shutil.rmtree(staged, ignore_errors=True)  # left by an interrupted founding
    try:
        with all_or_nothing(staged, *targets):
            for source, target in zip(sources, targets, strict=True):
                _copy(source, target)
            _copy(folder.state / StateFolder.IDENTITY, staged)
            prepare_keys(staged)
            move_into_place(staged, settings.identity_dir)
    except OSError as error:
        raise ConfigError(
            f"the local site cannot be copied to {settings.state_dir}",
            why=str(error),
            mend="check owner, permissions and free space there",
        ) from error


def describe_models(folder: LocalSiteFolder) -> list[str]:
    """Return a note on the models of ``atoll serve``, if there are several: a lone site has withdrawn most."""
    names = sorted(path.stem for path in folder.models.glob("*.json"))
    if folder.is_in_cluster() or len(names) < 2:  # noqa: PLR2004 - several
        return []
    note = (
        f"the site has the models {abridged(names, ROWS_MAX)}, and serves those whose `atoll serve` has ended last;"
        " `atoll model list` shows which, and `atoll rollback deployment NAME` serves another again"
    )
    return [note]


def finish_takeover(folder: LocalSiteFolder, config: Path, sections: Sections) -> list[str]:
    """Delete the original, and add these settings to ``config``; return those that must be added by hand."""
    # The keys go first: they are those of a real cluster now, with the root key's former passphrase beside them.
    for path in (folder.state / StateFolder.IDENTITY, folder.state, folder.models):
        shutil.rmtree(path)
    for file in (folder.cluster_settings, folder.token):  # the next site in this folder is a new one
        file.unlink(missing_ok=True)
    values = ({f"{name}.{key}": value} for name, section in sections.items() for key, value in section.items())
    return [note for value in values for note in add_settings(config, value)]


def _copy(source: Path, target: Path) -> None:
    """Copy durably. Links are left out, since root may be copying what another user has written."""
    if source.is_symlink():
        return
    if source.is_dir():
        target.mkdir(mode=0o700, exist_ok=True)
        for entry in source.iterdir():
            _copy(entry, target / entry.name)
    else:
        target.touch(mode=0o600)
        shutil.copyfile(source, target)
    sync_path(target)
