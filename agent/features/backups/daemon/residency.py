"""Finds the jurisdictions in which other sites may hold this site's backups. Encryption does not lift a residency."""

import asyncio

from agent.config.data_origins import source_origins
from agent.daemon.core.feature_interface import Core
from agent.daemon.state.stores import list_backed_up_stores
from agent.wire.residency_matching import is_within


async def list_labels(core: Core) -> set[tuple[str, ...]]:
    """Return the labels of all that has figures in every backup: data sets, sources, jobs and totals."""
    settings, site = core.settings, core.site
    labels = {dataset.residency for dataset in settings.datasets.values()}
    labels |= {source.residency for source in source_origins(settings)}
    of_jobs = {machine.job.residency for machine in site.site_jobs.machines.values()}
    # A site outside a job's residency does not have its figures.
    labels |= {label for label in of_jobs if is_within(site.identity.claims.jurisdiction, label, site.trust.groups)}
    for store in list_backed_up_stores():
        labels |= await asyncio.to_thread(store.list_labels, settings.state_dir / store.entry)
    return labels - {()}
