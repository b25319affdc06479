"""``atoll support-bundle``: an archive for whoever helps with a problem, without secrets.

Each part is made on its own, so one that fails says why and the others are there. It works with the agent stopped.
All texts pass ``redacted``, also with the values that the site's settings hide and the content of the files that they
name as secret.
"""

import argparse
import io
import json
import os
import platform
import tarfile
from collections.abc import Callable, Iterator
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

from agent import __version__
from agent.cli.cluster.site_logs import line_of
from agent.cli.doctor import doctor
from agent.cli.shared.config_lookup import admin_client, effective_settings
from agent.cli.shared.output import print_json, size
from agent.cli.shared.text_files import create_private, read_text, unwritable
from agent.config.data_origins import live_origins
from agent.config.settings import SiteSettings
from agent.config.shown_settings import keys_with_values, shown_settings
from agent.drivers.system.clock import wall
from agent.drivers.telemetry.recent_log import READ_MAX, read_recent
from agent.foundation.errors import AtollError
from agent.foundation.secret_redaction import redacted
from agent.logic.training.origin_policy import ANYONE

SECRET_BYTES_MAX = 1 << 16
"""Of a file with a secret, such as the key of another server."""
FILES_MAX = 100_000
"""Files that are counted in one folder."""

Part = Callable[[argparse.Namespace, SiteSettings], Any]


def bundle(args: argparse.Namespace) -> int:
    """Write the archive, and say what is in it."""
    found = effective_settings(args)
    now = wall()
    path = args.file or Path(f"atoll-support-{found.site.name or 'site'}-{now:%Y%m%d-%H%M%S}.tar.gz")
    known = sorted(_secrets(found), key=len, reverse=True)  # one may begin like another
    parts = {
        name: redacted(text, known) if isinstance(text, str) else _as_json(text, known)
        for name, (_, make) in PARTS.items()
        for text in [_collect(make, args, found)]
    }
    about = {
        name: parts[name].partition("\n")[0] if parts[name].startswith(_MISSING) else text
        for name, (text, _) in PARTS.items()
    }
    width = max(map(len, about))
    listed = "\n".join(f"{name:{width}}  {text}" for name, text in about.items())
    head = f"Atoll support bundle, {now:%Y-%m-%d %H:%M} UTC\n\n{listed}\n\n{_PRIVACY_NOTE}\n"
    _write(path, {"README.txt": head, **parts}, int(now.timestamp()))
    if args.json:
        print_json({"file": str(path), "bytes": path.stat().st_size, "parts": about})
    else:
        print(f"{path} ({size(path.stat().st_size)}) has\n\n{listed}\n\n{_PRIVACY_NOTE}")
        print(f"Nothing was sent. Look through it before you pass it on: tar --extract --file {path}")
    return 0


_MISSING = "not available: "
_PRIVACY_NOTE = (
    "It contains names and addresses of sites, models and applications. It has no keys, tokens or passphrases,\n"
    "no requests and responses, and no paths, columns or cells of datasets."
)


def _collect(make: Part, args: argparse.Namespace, found: SiteSettings) -> Any:
    try:
        return make(args, found)
    except Exception as error:  # noqa: BLE001 - whatever is broken here may be what the bundle is for
        return f"{_MISSING}{str(error) or type(error).__name__}\n"


def _from_agent(path: str) -> Part:
    return lambda args, _: admin_client(args).get(f"{path}?for=anyone")


def _doctor(args: argparse.Namespace, _: SiteSettings) -> str:
    return "".join(
        f"{finding.word:7}  {finding.check}: {finding.evidence}\n"
        + (f"         try: {finding.mend}\n" if finding.mend else "")
        for finding in doctor.shareable_checks(args)
    )


def _log(_: argparse.Namespace, found: SiteSettings) -> str:
    records, _mark = read_recent(found.recent_log, READ_MAX, recipient=ANYONE, origins=live_origins(found))
    return "".join(f"{line_of(record)}\n" for record in records)


def _versions(_: argparse.Namespace, __: SiteSettings) -> dict[str, Any]:
    packages = (distribution.metadata for distribution in distributions())  # each access reads the file again
    return {
        "atoll": __version__,
        "python": platform.python_version(),
        "system": platform.freedesktop_os_release().get("PRETTY_NAME", ""),
        "kernel": platform.release(),
        "packages": dict(sorted((package["Name"], package["Version"]) for package in packages)),
    }


def _hardware(_: argparse.Namespace, found: SiteSettings) -> dict[str, Any]:
    from agent.drivers.hardware.detect import judge_facts, read_machine  # noqa: PLC0415 - psutil

    part = found.hardware
    facts, findings = read_machine()
    judged = judge_facts(facts, findings, part.profile, part.profiles_dir).summary()
    return judged | {"facts": facts.values}


def _sizes(_: argparse.Namespace, found: SiteSettings) -> dict[str, Any]:
    """Files and folders of the state folder. The database is not opened; see ``agent.cli.doctor.site_offline``."""
    closed = () if ANYONE.may_get(live_origins(found)) else (found.samples_dir, found.streams_dir)
    return {
        path.name: {"files": None, "bytes": None} if path in closed else {"files": len(sizes), "bytes": sum(sizes)}
        for path in sorted(found.state_dir.iterdir())
        for sizes in [[*_file_sizes(path)]]
    }


def _file_sizes(path: Path) -> Iterator[int]:
    if not path.is_dir():
        yield path.lstat().st_size
        return
    for count, inner in enumerate(path.rglob("*")):
        if count >= FILES_MAX:
            return
        if inner.is_file():
            yield inner.lstat().st_size


PARTS: dict[str, tuple[str, Part]] = {
    "status.json": ("state of this site, its processes, models and jobs", _from_agent("/1/status")),
    "doctor.txt": ("what `atoll doctor` finds", _doctor),
    "log.txt": ("latest log records, without the errors of requests", _log),
    "settings.json": ("settings, without secrets", lambda _, found: shown_settings(found)),
    "members.json": ("sites of the cluster as this one sees them", _from_agent("/1/members")),
    "peers.json": ("how this site has searched for others", _from_agent("/1/peers")),
    "versions.json": ("versions of Atoll, its packages and the system", _versions),
    "hardware.json": ("this machine, without serial numbers", _hardware),
    "sizes.json": ("size of database, models and other files", _sizes),
}


def _secrets(found: SiteSettings) -> Iterator[str]:
    """Values that must not be in the archive, whatever form they have."""
    for key, value, is_hidden in keys_with_values(found):
        if is_hidden:
            yield from value if isinstance(value, tuple) else (str(value),)
        elif key.endswith("_file") and value:
            try:
                yield from filter(None, map(str.strip, read_text(value, SECRET_BYTES_MAX).splitlines()))
            except AtollError:
                continue  # what this user cannot read is in none of the parts
        elif key.endswith("_variable") and value in os.environ:
            yield os.environ[value]


def _as_json(value: Any, known: list[str]) -> str:
    return json.dumps(_redacted(value, known), indent=1, ensure_ascii=False) + "\n"


def _redacted(value: Any, known: list[str]) -> Any:
    match value:
        case str():
            return redacted(value, known)
        case dict():
            return {redacted(key, known): _redacted(child, known) for key, child in value.items()}
        case list() | tuple():
            return [_redacted(child, known) for child in value]
        case _:
            return value


def _write(path: Path, parts: dict[str, str], at: int) -> None:
    try:
        with create_private(path) as file, tarfile.open(fileobj=file, mode="w:gz") as archive:
            for name, text in parts.items():
                data = text.encode("utf-8", "replace")
                entry = tarfile.TarInfo(f"atoll-support/{name}")
                entry.size, entry.mode, entry.mtime = len(data), 0o600, at
                archive.addfile(entry, io.BytesIO(data))
    except OSError as error:
        raise unwritable(path, error, "name a new file") from error
