"""Shared by ``atoll init`` and ``atoll join``: checks and creates the files of a new site.

Everything that can be checked is checked before a token is spent or a file is written. A command that still
fails removes what it has created, so that it can be run again.
"""

import argparse
import os
import shutil
import ssl
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from agent.cli.shared import port_conflicts
from agent.cli.shared.argument_types import DEFAULT_CONFIG
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import config_option, config_path
from agent.cli.shared.local_site_settings import Sections
from agent.cli.site.packaged_service import is_packaged, start_service
from agent.config.encryption import find_unencrypted
from agent.config.initial_config_file import as_lines, render, with_values
from agent.config.read import load, parse
from agent.config.sections.network import ListenSection
from agent.config.sections.site import STATE_DIR
from agent.config.settings import SiteSettings
from agent.drivers.system.installer_files import ROOT_CERTIFICATE
from agent.drivers.system.keystore import SiteKeys
from agent.drivers.system.state_files import PUBLIC, replace_file
from agent.foundation.errors import AtollError, ConfigError, Refused, Unreachable, UsageError
from agent.foundation.toml_writing import render_sections
from agent.wire.limits import ADDRESSES_MAX

FREE_BYTES_MIN = 64 << 20
"""Keys, certificates and an empty database take 1 MB; with less than this the site could do nothing."""
_HERE = "run this as root, or name another"


def planned_settings(args: argparse.Namespace, carried: Sections | None = None) -> SiteSettings:
    """The settings in the file, if there is one; else the defaults with ``--state-dir`` and the ``carried`` ones.

    Raises:
        ConfigError: the file is there and wrong.
        UsageError: the file says another state folder or other addresses than the command line.
    """
    settings = _file_or_defaults(args, carried or {})
    announce = tuple(dict.fromkeys(args.announce))
    if not announce:
        return settings
    if len(announce) > ADDRESSES_MAX:
        raise UsageError(
            f"--announce is given {len(announce)} times", why=f"a site announces at most {ADDRESSES_MAX} addresses"
        )
    is_contradicted = settings.listen.announce not in ((), announce) or not settings.network.inbound
    if is_contradicted and config_path(args).exists():
        said = f"announce = {list(settings.listen.announce)}" if settings.network.inbound else "inbound = false"
        raise UsageError(
            f"--announce contradicts {config_path(args)}",
            why=f"it says {said}",
            mend="change the file, or leave the option out",
        )
    return replace(settings, listen=replace(settings.listen, announce=announce))


def announce_setting(args: argparse.Namespace) -> dict[str, object]:
    """``--announce`` for ``add_settings``."""
    return {"listen.announce": tuple(dict.fromkeys(args.announce))} if args.announce else {}


def _file_or_defaults(args: argparse.Namespace, carried: Sections) -> SiteSettings:
    path = config_path(args)
    wanted: Path | None = args.state_dir
    if path.exists():
        settings = load(path)
        if wanted not in (None, settings.state_dir):
            raise UsageError(
                f"--state-dir {wanted} contradicts {path}",
                why=f"it says {settings.state_dir}",
                mend="change the file, or leave the option out",
            )
        return settings
    defaults = parse(render_sections(carried), "the local site's settings") if carried else SiteSettings()
    return replace(defaults, site=replace(defaults.site, state_dir=wanted or STATE_DIR))


def check_machine(args: argparse.Namespace, settings: SiteSettings) -> list[str]:
    """Check that a site can be created here: every place can be written, has room, and the ports are free.

    Returns:
        What must be set before the first start: ports that are taken, where no file names others yet, and encryption.

    Raises:
        ConfigError: naming the first thing that is in the way, before anything was made.
    """
    if (settings.identity_dir / "chain.pem").exists():
        raise ConfigError(
            f"{settings.identity_dir} already holds an identity",
            why="a site belongs to one cluster, and its keys are never overwritten",
            mend="start the site that is here; for another one, choose another state_dir, or move the directory away",
        )
    config = config_path(args)
    _check_folder(settings.state_dir, "the state directory", f"{_HERE} directory with --state-dir")
    for folder in (settings.identity_dir, settings.blobs_dir, settings.jobs_dir):
        if folder.exists():
            _check_folder(folder, "the directory", "make this user its owner (chown), or move it away")
    if not config.exists():
        _check_folder(config.parent, "the settings' directory", f"{_HERE} file with --config")
    troubles = port_conflicts.troubles(settings)
    if troubles and config.exists() and replace(settings.listen, announce=()) != ListenSection():
        raise ConfigError(
            "the site could not listen at its ports", why="\n".join(troubles), mend=f"{port_conflicts.MEND} of {config}"
        )
    notes = [f"{trouble}: set another in [listen] of {config}" for trouble in troubles]
    if (refusal := find_unencrypted(settings)) is not None:
        notes.append(f"{refusal.why}: {refusal.mend}")
    return notes


def require_stopped(settings: SiteSettings) -> None:
    """Raise ``Refused`` if an agent runs with this state folder."""
    with suppress(Unreachable):
        AdminClient(settings.admin_socket).get("/1/status")
        raise Refused(
            "an agent runs here",
            why=f"it uses {settings.state_dir}",
            mend="stop it (systemctl stop atoll, or atoll stop), then run the command again",
        )


@contextmanager
def all_or_nothing(*paths: Path) -> Iterator[None]:
    """If the block fails, remove what it has created at ``paths``, parent folders included."""
    made = missing(*paths)
    try:
        yield
    except BaseException:
        remove(made)
        raise


def missing(*paths: Path) -> list[Path]:
    """The topmost of the folders and files that must be made for ``paths``."""
    tops = (next((parent for parent in reversed(path.parents) if not parent.exists()), path) for path in paths)
    return sorted({top for top in tops if not top.exists()})


def remove(paths: Sequence[Path]) -> None:
    """Remove files and whole folders that this command has made."""
    for path in paths:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        else:
            with suppress(OSError):
                path.unlink()


def make_state_dir(settings: SiteSettings) -> None:
    """Make the state folder, which nobody but its owner may look into.

    Raises:
        ConfigError: it cannot be made.
    """
    folder = settings.state_dir
    try:
        _make_parents(folder)
        folder.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise ConfigError(
            f"the state directory {folder} cannot be created",
            why=error.strerror or str(error),
            mend=f"{_HERE} directory with --state-dir",
        ) from error


def write_settings(args: argparse.Namespace, values: dict[str, object]) -> bool:
    """Write a commented settings file with ``values`` set, unless there is one already.

    Returns:
        Whether it was written.
    """
    return write_new_settings(config_path(args), render(values))


def write_new_settings(path: Path, text: str) -> bool:
    """Write a settings file, unless there is one already; return whether it was written."""
    if path.exists():
        return False
    try:
        _make_parents(path)
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
        path.chmod(0o644)  # the agent's user reads it, whatever root's umask is; no secret is in it
    except OSError as error:
        raise AtollError(
            f"{path} cannot be written",
            why=str(error.strerror),
            mend="run this as root, or name another file with --config",
        ) from error
    return True


def add_settings(path: Path, values: Mapping[str, object]) -> list[str]:
    """Add ``values`` to a settings file; if that is not possible, return what its owner must add."""
    if not values:
        return []
    # In place, so that owner, mode, links and mounts stay. The text only grows.
    with suppress(OSError, ValueError):
        before = path.read_bytes().decode()
        after = with_values(before, values)
        if after == before:
            return []
        if after is not None:
            with path.open("r+b") as file:
                file.write(after.encode())
                file.flush()
                os.fsync(file.fileno())
            return []
    return [f"add to {path}: {line}" for line in as_lines(values)]


def keep_root_certificate(root: bytes, config: Path) -> None:
    """Keep the cluster's root certificate (DER) where the agent cannot change it: root installs what it vouches for.

    Only for the packaged site, and as root; no other one upgrades itself.
    """
    if os.geteuid() == 0 and config == DEFAULT_CONFIG:
        path = config.with_name(ROOT_CERTIFICATE)
        replace_file(path, ssl.DER_cert_to_PEM_cert(root).encode(), mode=PUBLIC)


def describe_member(keys: SiteKeys) -> str:
    """Return the line that says which site of which cluster this is."""
    claims = keys.identity.claims
    return (
        f"{claims.name} ({keys.site.hex()[:8]}) is a site of cluster {keys.cluster.hex()[:16]}:"
        f" {claims.region}, {claims.tier}, {claims.jurisdiction}"
    )


def start_or_advise(args: argparse.Namespace, notes: Sequence[str], remarks: Sequence[str] = ()) -> None:
    """Start the packaged service, or say how to start the agent.

    ``notes`` say what must be done first, as those of ``check_machine``; ``remarks`` do not hold the service back.
    """
    lines = [f"note       {note}" for note in (*remarks, *notes)]
    if is_packaged(config_path(args)) and not notes:
        start_service()
        lines.append("service    runs, now and at every boot")
    else:
        lines.append(f"next       atoll run{config_option(args)}   (or: systemctl enable --now atoll)")
    if not args.json:
        print("\n".join(lines))
    elif notes or remarks:
        print("\n".join(f"note: {note}" for note in (*remarks, *notes)), file=sys.stderr)


def _make_parents(path: Path) -> None:
    """The folders above ``path``, open to all: the service's user must get through, whatever root's umask."""
    missing = [parent for parent in path.parents if not parent.exists()]
    for folder in reversed(missing):
        folder.mkdir(exist_ok=True)
        folder.chmod(0o755)


def _check_folder(folder: Path, what: str, mend: str) -> None:
    """Check that files can be created in ``folder``, or in the first folder above it that there is."""
    place = folder
    try:
        while not place.exists():
            place = place.parent
        with tempfile.TemporaryFile(dir=place) as file:
            file.write(bytes(4096))
        free = shutil.disk_usage(place).free
    except OSError as error:
        raise ConfigError(
            f"{what} {folder} cannot be {'written' if place == folder else 'created'}",
            why=f"{place}: {error.strerror or error}",
            mend=mend,
        ) from error
    if free < FREE_BYTES_MIN:
        raise ConfigError(
            f"there is no room for {what} {folder}",
            why=f"{free >> 20} MiB are free at {place}, and a site needs {FREE_BYTES_MIN >> 20}",
            mend=f"free some space there, or {mend}",
        )
