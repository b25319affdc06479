"""Decides which samples go along when the site moves. The functions that take settings block.

A sample of an earlier release has no origin, so only a residency of its data set can allow the move.
"""

import asyncio
import shutil
import sqlite3
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing
from fnmatch import fnmatchcase
from pathlib import Path

from agent.config.data_origins import source_origins
from agent.config.settings import SiteSettings
from agent.daemon.api.data_provenance import RECIPIENT
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.log_erasure import empty_logs
from agent.daemon.core.version_residency import forbidden_versions
from agent.drivers.system.directory_fsync_and_listing import synced
from agent.features.learning.drivers.sample_store import SampleStore, read_origins
from agent.foundation.state_entries import StateFolder
from agent.logic.identity.claims import is_name
from agent.logic.site.gateway_view import policies
from agent.logic.training.origin_policy import may_be_in
from agent.wire.internal.collected_data import LABELLED
from agent.wire.residency_matching import Group, is_within


def forbidden_samples(core: Core, place: str) -> Iterator[tuple[Path, str]]:
    """Samples are kept requests, so they may go only where those requests could have been answered."""
    site, groups = core.site, core.site.trust.groups
    here, models = (
        site.identity.claims.jurisdiction,
        {version.name for version in forbidden_versions(site, place).values()},
    )
    strict = [
        policy
        for policy in policies(site)
        if is_within(here, policy.origins, groups)
        and (policy.needs_label or not is_within(place, policy.answer_in, groups))
    ]
    for folder in sorted(path for path in core.settings.samples_dir.glob("*/") if is_name(path.name)):
        part = core.settings.datasets.get(folder.name)
        if part is None or not part.collect:
            yield folder, "it collects no more, so nothing says where they may be"
        elif not is_within(place, part.residency, groups) or part.collect in models:
            yield folder, f"it or its model may not be in {place}"
        elif any(fnmatchcase(part.collect, pattern) for policy in strict for pattern in policy.models or ("*",)):
            yield folder, f"a policy restricts the requests to {part.collect}"


async def plan_move(core: Core, place: str) -> tuple[list[str], list[str]]:
    """Run ``plan_samples`` for the data sets that a move does not delete as a whole."""
    deleted = {folder.name for folder, _ in forbidden_samples(core, place)}
    return await asyncio.to_thread(plan_samples, core.settings, place, core.site.trust.groups, deleted)


async def describe_deleted(core: Core, place: str) -> list[str]:
    """Say which single samples a move deletes, as far as the recipient may know."""
    if RECIPIENT.get().may_get(core.sample_origins()):
        return (await plan_move(core, place))[1]
    # Whether there are such samples tells of the data.
    collecting = (name for name, part in core.settings.datasets.items() if part.collect)
    return [f"any samples of dataset {name} that may not be in {place}, with their labels" for name in collecting]


def plan_samples(
    settings: SiteSettings, place: str, groups: Sequence[Group], deleted: Collection[str]
) -> tuple[list[str], list[str]]:
    """Return what the move waits for, and which samples it deletes besides the data sets that are ``deleted``."""
    waits_for = set[str]()
    deletes = set[str]()
    for name, folder in _stores(settings):
        if name in deleted:
            continue
        try:
            origins, has_unknown = read_origins(folder)
        except sqlite3.Error:
            waits_for.add(f"the samples of dataset {name} cannot be read now: see `atoll status` there")
            continue
        if has_unknown and not settings.datasets[name].residency:
            waits_for.add(
                f"dataset {name} has samples of an earlier release, which did not record where they may be: give it a"
                f" residency with {place}, or delete them with `atoll dataset forget {name} --before DATE`"
            )
        deletes.update(
            f"the samples of dataset {name} from {f'source {origin.name}' if origin.name else 'requests'} that must"
            f" stay in {', '.join(origin.residency)}, with their labels and the logs of models and jobs"
            for origin in origins
            if not may_be_in(place, [origin], groups)
        )
    return sorted(waits_for), sorted(deletes)


def delete_samples(settings: SiteSettings, place: str, groups: Sequence[Group]) -> None:
    """Delete the samples and waiting rows that may not be in ``place``. The learning worker must not run."""
    # Earlier backups have what the move deletes, so their samples must wait for the operator.
    shutil.rmtree(settings.state_dir / StateFolder.ERASURES, ignore_errors=True)
    for name, folder in _stores(settings):
        is_declared = bool(settings.datasets[name].residency)
        with closing(SampleStore(folder)) as store:
            store.follow_sources(source_origins(settings))
            gone = [
                sample
                for sample in store.samples()
                if not (may_be_in(place, sample.derives_from, groups) if sample.derives_from else is_declared)
            ]
            if gone:  # first, so that a crash does not leave the logs behind
                empty_logs(settings)
            for copy in folder.glob(f"{LABELLED}*"):  # it may have expired samples too; the worker writes it again
                (shutil.rmtree if copy.is_dir() else Path.unlink)(copy)
            store.forget(gone, {sample.origin for sample in gone}, is_by_cell=False)
            store.compact()
            synced(store.pictures)
            synced(folder)


def _stores(settings: SiteSettings) -> Iterator[tuple[str, Path]]:
    for name in (name for name, part in settings.datasets.items() if part.collect):
        folder = settings.samples_dir / name
        yield from ((name, file.parent) for file in (*folder.glob("samples.db"), *folder.glob("*/samples.db")))
