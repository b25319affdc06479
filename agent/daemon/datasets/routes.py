"""Lists and shows shared datasets for the operator, and helps a command to publish one."""

import asyncio
from contextlib import suppress
from typing import Any, Final

from aiohttp import web

from agent.daemon.api.json_bodies import answer, read_digest, read_object
from agent.daemon.api.logins import LOGIN
from agent.daemon.api.roles import LoginRoute
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.site_names import name_of
from agent.daemon.datasets import holder_choice
from agent.daemon.datasets.copies import Copies
from agent.daemon.datasets.shard_cache import ShardCache
from agent.daemon.datasets.versions import is_allowed_here, list_running_jobs, list_versions_in_use, require_current
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Refused, UsageError
from agent.foundation.valid_name_patterns import NAME
from agent.wire.answers.datasets import (
    ChosenHolders,
    DatasetColumnRow,
    DatasetColumns,
    DatasetCopies,
    DatasetDetails,
    DatasetList,
    DatasetRow,
    KeptUploads,
)
from agent.wire.documents.shared_dataset import EVERY_READER, HOLDERS_MAX, SharedDataset, find_current

INDEX_WAIT_S: Final = 5.0
"""The columns are worth only a short wait to somebody who may be looking for the cause of a failure."""


class AdminDatasets:
    """The routes of shared datasets."""

    def __init__(self, core: Core, cache: ShardCache, copies: Copies) -> None:
        self._core, self._site, self._cache, self._copies = core, core.site, cache, copies

    def routes(self) -> list[web.RouteDef]:
        """Return the routes, as ``dormant.py`` declares them."""
        return [
            LoginRoute("viewer", web.get("/1/datasets", self._list)),
            LoginRoute("viewer", web.get("/1/datasets/{name}", self._show)),
            LoginRoute("viewer", web.get("/1/datasets/{name}/copies", self._show_copies)),
            LoginRoute("publisher", web.post("/1/dataset-holders", self._choose_holders), is_change=False),
            LoginRoute("publisher", web.post("/1/dataset-uploads", self._keep_uploads), is_change=False),
        ]

    def _describe(self, version: SharedDataset) -> DatasetRow:
        site = self._site
        current = find_current(site.catalog.of_kind(SharedDataset), version.dataset)
        jobs = (job for job in list_running_jobs(site) if job.shared_name == version.dataset)
        return DatasetRow(
            name=version.dataset,
            version=version.version,
            state="current" if current and version.name == current.name else "replaced" if current else "removed",
            format=version.format,
            bytes=version.bytes,
            shards=version.shards,
            train_samples=version.train_samples,
            val_samples=version.val_samples,
            sequence=version.sequence or None,
            residency=[*version.residency],
            holders=[name_of(site, holder) for holder in version.holders],
            jobs=[job.id for job in jobs if job.shared_data == version.index],
            pushed_at=version.pushed_ms / 1000,
            readers=[EVERY_READER] if version.readers is None else [*version.readers],
        )

    def _find(self, request: web.Request) -> SharedDataset:
        name = request.match_info["name"]
        named = (version for version in list_versions_in_use(self._site) if version.title == name)
        return next(named, None) or require_current(self._site, name)

    async def _list(self, _request: web.Request) -> web.Response:
        versions = sorted(list_versions_in_use(self._site), key=lambda version: (version.dataset, -version.pushed_ms))
        return answer(DatasetList(datasets=[*map(self._describe, versions)]))

    async def _show(self, request: web.Request) -> web.Response:
        version, columns = self._find(request), None
        if is_allowed_here(self._site, version):
            with suppress(AtollError, TimeoutError):
                index = await asyncio.wait_for(self._cache.index(version.index), INDEX_WAIT_S)
                columns = [DatasetColumnRow(name=column.name, kind=column.kind) for column in index.columns]
        return answer(DatasetDetails.merge(self._describe(version), DatasetColumns(columns=columns)))

    async def _show_copies(self, request: web.Request) -> web.Response:
        return answer(DatasetCopies(copies=await self._copies.list_copies(self._find(request))))

    async def _choose_holders(self, request: web.Request) -> web.Response:
        """Takes ``name``, ``residency``, ``bytes``, ``index``, and ``sites`` or ``copies``."""
        body = await read_object(request)
        residency, names = _read_texts(body.get("residency", [])), _read_texts(body.get("sites", []))
        size, count = body.get("bytes", 0), body.get("copies", 0)
        if type(size) is not int or type(count) is not int or not 0 < (len(names) or count) <= HOLDERS_MAX:
            raise UsageError(f"a dataset may have 1 to {HOLDERS_MAX} copies")
        wanted = holder_choice.HolderRequest(_read_name(body.get("name")), residency, size, str(body.get("index", "")))
        if names:
            holders = await holder_choice.check_named(self._core, self._copies, wanted, names)
        elif not (holders := await holder_choice.choose(self._core, self._copies, wanted, count)):
            why = "none that runs this release within the residency has room"
            raise Refused("no site can keep a copy", why=why, mend="free disk space, or name sites with --sites")
        this_site = self._site.me.hex()
        return answer(ChosenHolders(holders=[holder.hex() for holder in holders], this_site=this_site))

    async def _keep_uploads(self, request: web.Request) -> web.Response:
        """Takes ``name``, and the ``digests`` that its push has sent; without them the push is over."""
        body = await read_object(request)
        name = _read_name(body.get("name"))
        digests = [*map(read_digest, _read_texts(body.get("digests", [])))]
        was_known = any(name == pushed for pushed, _ in self._cache.pushes)
        if digests:
            self._cache.pushes.note(name, digests, monotonic_s())
        else:
            await self._cache.look()  # so that the new version has its shards first
            self._cache.pushes.end(name)
        await self._cache.look()
        missing = sum(digest not in self._site.held for digest in digests)
        return answer(KeptUploads(missing=missing, was_known=was_known))


def _read_texts(given: Any) -> tuple[str, ...]:
    if not (isinstance(given, list) and all(isinstance(text, str) for text in given)):
        raise UsageError("expected a list of texts")
    return tuple(given)


def _read_name(given: Any) -> str:
    if not (isinstance(given, str) and NAME.fullmatch(given)):
        raise UsageError("name: expected the name of a dataset")
    if (login := LOGIN.get()) and not (login.is_admin or login.has_model(given)):
        raise Refused(f"{login.title} may not change the dataset {given}", mend="ask an admin")
    return given
