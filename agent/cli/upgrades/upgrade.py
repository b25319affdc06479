"""``atoll upgrade``: signs a version of the agent, and shows how it reaches the sites."""

import argparse
import secrets
import sys
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO

from agent.cli.shared.catalog_document_submission import check_can_publish, load_signer, submit_bodies
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.download_progress import list_downloads
from agent.cli.shared.download_text import describe_download, summarize_downloads
from agent.cli.shared.incomplete_reports import conclude_report
from agent.cli.shared.output import ROWS_MAX, abridged, clean, print_json, size, span, utc
from agent.cli.shared.site_queries import list_members, read_status
from agent.cli.shared.text_files import unreadable
from agent.cli.shared.wave_tables import print_progress, print_window_hint
from agent.cli.upgrades.debian_package_reader import DebianPackage
from agent.cli.upgrades.steps import print_steps
from agent.cli.upgrades.verified_release_lookup import newest_release
from agent.drivers.system.release_archive import write_archive
from agent.foundation.errors import NotFound, UsageError
from agent.logic.distribution.manifest import build, digest_of, encode
from agent.logic.upgrades.release_rollout import consent_to, is_newer, withdrawn
from agent.wire.answers.upgrades import ReleaseReport, Upgrade
from agent.wire.answers.waves import WaveSite
from agent.wire.catalog_documents import (
    ATTEMPT_BITS,
    RELEASE,
    RESTART_P99_RATIO_MAX,
    WAIT_S_MAX,
    Build,
    Release,
    Rollout,
)
from agent.wire.limits import CHUNK_BYTES


def upgrade(args: argparse.Namespace) -> int:
    """Publish packages, or do what the word says."""
    words = {"status": status, "pause": pause, "resume": resume, "back": back, "steps": print_steps}
    first, *others = args.files
    if first == "digest":
        return print_consent(args, others)
    if first in words:
        if others or args.sites:
            raise UsageError(
                f"`atoll upgrade {first}` takes neither sites nor files",
                why="it applies to this site"
                if first == "steps"
                else "it applies to the newest upgrade, at all of its sites",
                mend="leave them out; for one site, install a package there by hand",
            )
        return words[first](args)
    if first.isalpha() and not Path(first).exists():
        raise UsageError(f"{first} is not a file", mend=f"name a Debian package, or one of {', '.join(words)}, digest")
    return publish(args)


def publish(args: argparse.Namespace) -> int:
    """Upload the packages, and sign which sites install them."""
    if max(args.observe, args.patience) > WAIT_S_MAX:
        raise UsageError("--observe and --patience may be 7d at most", mend="give a shorter time")
    signer, client = load_signer(args), admin_client(args)
    check_can_publish(client, signer, RELEASE)
    here = read_status(client)
    sites = () if args.all else args.sites or (here.name,)
    _require_known(client, args.sites)
    # Sites that are named may have an older version than this one.
    present = "" if sites and here.name not in sites else here.version
    versions = set[str]()
    builds = []
    for name in args.files:
        with TemporaryFile() as archive:
            version, one = _pack(Path(name), archive, present)
            client.upload("/1/blobs", archive, one.bytes)
        versions.add(version)
        builds.append(one)
    if len(versions) > 1 or len({build.machine for build in builds}) < len(builds):
        raise UsageError(
            "the packages do not belong together",
            why="they must have the same version, and each be for a different type of machine",
        )
    (version,) = versions
    terms = Rollout(
        attempt=secrets.randbits(ATTEMPT_BITS),
        waves=args.waves,
        observe_s=max(1.0, args.observe),
        p99_ratio_max=RESTART_P99_RATIO_MAX,
        patience_s=args.patience,
        is_urgent=args.now,
    )
    source = bytes.fromhex(here.site)
    release = Release(RELEASE, "atoll", version, tuple(builds), sites, terms, source)
    submit_bodies(client, signer, [release])
    if args.json:
        print_json({"version": version, "sites": list(sites), "builds": [_shown(build) for build in builds]})
        return 0
    where = abridged(sites, ROWS_MAX) or "all sites"
    total = size(sum(build.bytes for build in builds))
    print(f"Atoll {version} ({total}) is signed for {where}; sites send each other what has changed")
    print("next       atoll upgrade status shows the progress")
    return 0


def _require_known(client: AdminClient, sites: Sequence[str]) -> None:
    """Refuse a mistyped name: the release would reach nobody, and end the one under way."""
    if not sites:
        return
    known = {row.name for row in list_members(client)}
    if unknown := [name for name in sites if name not in known]:
        raise NotFound(f"no site is called {unknown[0]!r}", mend="atoll members lists them")


def print_consent(args: argparse.Namespace, files: Sequence[str]) -> int:
    """Print the setting with which a site allows exactly this package; no agent is asked."""
    if len(files) != 1:
        raise UsageError("`atoll upgrade digest` takes one file", mend="name the Debian package for this machine")
    with TemporaryFile() as archive:
        version, one = _pack(Path(files[0]), archive)
    consent = consent_to(version, one.manifest)
    if args.json:
        print_json({"version": version, "consent": consent, **_shown(one)})
    else:
        print(f'consent = "{clean(consent)}"')
    return 0


def _pack(path: Path, archive: BinaryIO, present: str = "") -> tuple[str, Build]:
    """Write a package as sites get it, unless it is older than the version ``present``."""
    try:
        file = path.open("rb")
    except OSError as error:
        raise unreadable(path, error) from None
    with file:
        package = DebianPackage(path, file)
        # Signed, it would also replace the release that `atoll upgrade back` withdraws.
        if is_newer(present, package.version):
            raise UsageError(
                f"version {package.version} is older than {clean(present)}, which runs here",
                why="sites never install a version older than their own",
                mend=(
                    "`atoll upgrade back` returns to the previous version; "
                    "to upgrade sites that run an even older one, name them with --sites"
                ),
            )
        if sys.stderr.isatty():
            print(f"atoll: compressing {path}, which takes up to a minute", file=sys.stderr)
        write_archive(archive, package.files())
        length = archive.tell()
        archive.seek(0)
        digest = digest_of(encode(build(iter(partial(archive.read, CHUNK_BYTES), b""))))
        archive.seek(0)
    return package.version, Build(package.machine, digest, length)


def _shown(one: Build) -> dict[str, object]:
    return {"machine": one.machine, "digest": one.manifest.hex(), "bytes": one.bytes}


def status(args: argparse.Namespace) -> int:
    """Print the waves, what each site reports, and why this site is where it is."""
    found = _read_upgrade(args)
    if args.json:
        print_json(found)
        return conclude_report(found.release.unanswered if found.release else ())
    print(f"this site runs Atoll {clean(found.version)}")
    if (release := found.release) is None:
        print("There has been no upgrade.")
        return 0
    _print_release(release)
    if any(site.stage == "waiting" for wave in release.waves for site in wave):
        rows = list_downloads(admin_client(args), RELEASE, "", release.version)
        for row in rows[:ROWS_MAX]:
            print(f"download   {clean(row.site)}: {describe_download(row)}")
        if len(rows) > ROWS_MAX:
            print(f"these are the slowest of {summarize_downloads(rows)}")
    return conclude_report(release.unanswered)


def _read_upgrade(args: argparse.Namespace) -> Upgrade:
    return Upgrade.read(admin_client(args).get("/1/upgrade"))


def _print_release(release: ReleaseReport) -> None:
    version = clean(release.version)
    what = f"back from {version}" if release.is_withdrawn else f"upgrade to {version}"
    states = ", paused" * release.is_paused + ", stopped" * release.is_stopped
    print(f"{what}{states}; the bake time at each site is {span(release.observe_s)}")
    print_progress(release, ("stage", "failed condition"), lambda site: (_stage(site), site.gate or "-"))
    print_window_hint(release, "atoll upgrade resume --now")
    if release.is_stopped:
        print("next       publish a corrected version, or: atoll upgrade resume --again")


def _stage(site: WaveSite) -> str:
    if site.window_at:
        return f"waiting until {utc(site.window_at)}"
    if site.stage != "trying":
        return site.stage
    return "observed" if site.is_up else "restarting"


def pause(args: argparse.Namespace) -> int:
    """Start no further sites."""
    release = newest_release(args)
    return _submit(args, replace(release, rollout=replace(release.rollout, is_paused=True)), "pauses")


def resume(args: argparse.Namespace) -> int:
    """Go on after a pause; ``--again``: after a failure, from the first wave."""
    release = newest_release(args)
    is_urgent = args.now or (release.rollout.is_urgent and not args.again)
    terms = replace(release.rollout, is_paused=False, is_urgent=is_urgent)
    if args.again:
        terms = replace(terms, attempt=secrets.randbits(ATTEMPT_BITS))
    elif (report := _read_upgrade(args).release) and report.is_stopped:
        raise UsageError(
            f"{_named(release)} has failed", mend="publish a corrected version, or try this one again with --again"
        )
    code = _submit(args, replace(release, rollout=terms), "starts again" if args.again else "continues")
    if release.is_withdrawn and not args.json:
        print(f"next       to install {release.version} after all: atoll upgrade FILE")
    return code


def back(args: argparse.Namespace) -> int:
    """Return to the version before, at all sites that have the newest one."""
    return _submit(args, withdrawn(newest_release(args), secrets.randbits(ATTEMPT_BITS)), "begins")


def _named(release: Release) -> str:
    way = "the rollback from" if release.is_withdrawn else "the upgrade to"
    return f"{way} {release.version}"


def _submit(args: argparse.Namespace, release: Release, word: str) -> int:
    submit_bodies(admin_client(args), load_signer(args), [release])
    if args.json:
        terms = release.rollout
        print_json({"version": release.version, "is_paused": terms.is_paused, "is_withdrawn": release.is_withdrawn})
    else:
        print(f"{_named(release)} {word}")
    return 0
