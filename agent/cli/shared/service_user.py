"""The user that runs a site's agent, when root gives a command.

The agent must be able to read every file that root creates for a site. Files in the state folder belong to its
owner, and ``atoll run`` as root becomes that user before it opens anything.
"""

import argparse
import os
import pwd
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from agent.cli.shared.argument_types import DEFAULT_CONFIG
from agent.cli.shared.config_lookup import config_path
from agent.config.sections.site import STATE_DIR
from agent.config.settings import SiteSettings
from agent.drivers.system.short_process import run_process
from agent.foundation.state_entries import is_state_entry

SERVICE_USER = "atoll"
"""The packaged unit's user."""
_NO_WAY = 77
_TRIAL = f"import os, sys, agent.cli.main; sys.exit(0 if os.access(sys.argv[1], 7) else {_NO_WAY})"
"""Whether a user can load this program, and use a folder."""
TRIAL_TIMEOUT_S = 60.0
"""A small machine that starts takes long to load Python."""


def service_user(settings: SiteSettings, config: Path = DEFAULT_CONFIG) -> tuple[int, int] | None:
    """The user and group that run this site's agent; None if it is root, or not known.

    That is the owner of the state folder. A folder that root has made for the packaged unit, which reads
    the packaged settings, is for the packaged user.
    """
    try:
        owner = settings.state_dir.stat()
    except OSError:
        return None
    if owner.st_uid != 0:
        return owner.st_uid, owner.st_gid
    if settings.state_dir != STATE_DIR and config != DEFAULT_CONFIG:
        return None
    try:
        user = pwd.getpwnam(SERVICE_USER)
    except KeyError:
        return None
    return user.pw_uid, user.pw_gid


def adopt(settings: SiteSettings, config: Path = DEFAULT_CONFIG) -> None:
    """Give the site's files that root has created to the user that runs the agent; nothing if not root."""
    if os.geteuid() != 0 or (user := service_user(settings, config)) is None:
        return
    for path in _files(settings):
        with suppress(FileNotFoundError):  # a process of the site may have deleted it meanwhile
            if path.lstat().st_uid == 0:
                os.chown(path, *user, follow_symlinks=False)


class Account(NamedTuple):
    """What a program needs to know to run as a user."""

    name: str
    home: str
    groups: list[int]


def account_of(uid: int, gid: int) -> Account:
    """The account of a user; without an entry in the user database, its number is its name."""
    try:
        entry = pwd.getpwuid(uid)
    except KeyError:
        return Account(str(uid), "/", [gid])
    return Account(entry.pw_name, entry.pw_dir, os.getgrouplist(entry.pw_name, gid))


def become(args: argparse.Namespace, settings: SiteSettings) -> None:
    """As root, go on as the user that runs the agent, so that it can read all that is written from now on."""
    config = config_path(args)
    if os.geteuid() != 0 or (user := service_user(settings, config)) is None:
        return
    uid, gid = user
    if not settings.runtime_dir.exists():
        settings.runtime_dir.mkdir(parents=True, exist_ok=True)
    adopt(settings, config)
    name, home, groups = account_of(uid, gid)
    if why := _why_not(uid, gid, groups, settings.state_dir):
        print(
            f"atoll: the agent runs as root, not as {name}, the owner of {settings.state_dir}: {why}\n"
            f"  try: sudo chown -R {name} {settings.state_dir} before {name} runs it again",
            file=sys.stderr,
        )
        return
    print(f"atoll: the agent runs as {name}, the owner of {settings.state_dir}", file=sys.stderr)
    os.setgroups(groups)
    os.setgid(gid)
    os.setuid(uid)
    os.environ |= {"HOME": home, "USER": name, "LOGNAME": name}


def _why_not(uid: int, gid: int, groups: list[int], state_dir: Path) -> str:
    """Why that user cannot run this program; empty if it can."""
    command = [sys.executable, "-P", "-c", _TRIAL, str(state_dir.absolute())]
    done = run_process(command, TRIAL_TIMEOUT_S, user=uid, group=gid, extra_groups=groups, cwd="/")
    if done.status is None:
        return f"that user cannot start {sys.executable} ({done.failure})"
    if done.status == _NO_WAY:
        return "that user may not enter one of its parent directories"
    return f"that user cannot run {sys.executable}" if done.failure else ""


def _files(settings: SiteSettings) -> Iterator[Path]:
    """All that an agent or a command writes; not what else somebody keeps beside it."""
    state = settings.state_dir
    yield state
    entries = [path for path in state.iterdir() if is_state_entry(path.name)]
    if settings.runtime_dir.exists():
        entries.append(settings.runtime_dir)
    for entry in entries:
        if entry.is_symlink():
            continue
        yield entry
        for place, folders, files in os.walk(entry):
            yield from (Path(place, name) for name in (*folders, *files))
