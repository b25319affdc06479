"""Opens the files of a model version for a worker, which can open none itself."""

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from agent.daemon.models.smoke_tests import inline_smoke_test
from agent.daemon.models.worker_plan import WorkerPlan
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.processes.unpacked_wheels import UnpackedWheels
from agent.foundation.errors import AtollError, Corruption, NotFound
from agent.foundation.ids import Digest
from agent.logic.bundles.code_bundle import BUNDLE_BYTES_MAX, parse_bundle
from agent.logic.site.site_events_and_effects import AccuracyRequirement
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import model_key
from agent.wire.worker_messages import LoadModel

_log = logging.getLogger("atoll.processes")


class ModelFiles:
    """The files of all models of this site."""

    def __init__(self, blobs: BlobStore, plan: WorkerPlan) -> None:
        self._blobs, self._site_name, self.holdouts = blobs, plan.site_name, plan.holdouts
        self._packages = UnpackedWheels(Path(plan.code.packages))

    async def open(
        self,
        version: ModelVersion,
        providers: tuple[str, ...],
        descriptors: list[int],
        judged: AccuracyRequirement | None = None,
    ) -> LoadModel:
        """Append the open files to ``descriptors``, and return the message that makes a worker load them.

        The caller closes them, also after an error. ``judged`` adds the hold-out, if this site has it.

        Raises:
            Corruption, NotFound: the first blob that is not open is damaged or not here.
            AttemptFailed: the packages that its code brings cannot be used here.
        """
        version = await self.with_smoke_test(version)
        is_bundle = version.kind.needs_approval
        # The packages that code brings reach it as a folder.
        digests = (version.manifest, *version.more_files) if is_bundle else version.blobs
        is_checked_by_worker = version.kind.settings == "onnx" or version.kind.is_adapter
        for digest in digests:
            if is_checked_by_worker:
                path = await self._blobs.recently_verified_path(digest, version.bytes)
            else:
                path = await self._blobs.verified_path(digest)
            descriptors.append(os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW))
        packages = await self._unpacked(version, descriptors[0]) if is_bundle else ""
        accuracy_min, has_floor = 0.0, False
        if judged is not None and (holdout := self._holdout(version, judged.holdout)):
            descriptors += holdout
            accuracy_min, has_floor = judged.accuracy_min, self.holdouts[judged.holdout].has_floor
        return LoadModel(
            model_key(version.name, version.version),
            version.name,
            version.version,
            self._site_name,
            digests[0],
            providers,
            version.golden,
            accuracy_min,
            b"".join(digests[1:2]),
            packages,
            may_fuse=version.may_fuse,
            hides_accuracy=has_floor,
            is_adapter=version.kind.is_adapter,
        )

    async def with_smoke_test(self, version: ModelVersion) -> ModelVersion:
        """See ``inline_smoke_test``."""
        return await inline_smoke_test(self._blobs, version)

    async def damaged(self, version: ModelVersion) -> Digest | None:
        """Read all files of the version again; return the first that is damaged or not here."""
        for digest in version.blobs:
            try:
                await self._blobs.check(digest)
            except (Corruption, NotFound):
                return digest
            except (AtollError, OSError) as error:
                _log.warning("the bytes of a model cannot be checked: %s", error)
        return None

    async def _unpacked(self, version: ModelVersion, code: int) -> str:
        """Unpack the packages that ``code`` brings and this site lacks; return their folder, or an empty text."""
        if not version.weights:
            return ""
        bundle = parse_bundle(os.pread(code, BUNDLE_BYTES_MAX + 1, 0))
        wheels = Digest(version.weights)
        # A site that has all packages does not fetch them. Unpacking compares their hashes.
        path = await self._blobs.recently_verified_path(wheels) if self._blobs.is_held(wheels) else None
        return str(await self._packages.folder(bundle, path) or "")

    def _holdout(self, model: ModelVersion, name: str) -> tuple[int, ...]:
        """Descriptors of the images and labels to evaluate the version with; empty if there are none here."""
        version = f"{model.name}:{model.version}"
        folder = self.holdouts.get(name)
        if folder is None or not folder.may_judge(model.name):
            _log.info("model %s is not judged by accuracy here: no hold-out %r for it", version, name)
            return ()
        try:
            return folder.opened()
        except OSError as error:
            why = f"hold-out {name!r}: {error.strerror}"  # without the file's name
            _log.warning("model %s is not judged by accuracy here: %s", version, why)
            return ()


@contextmanager
def closed_afterwards() -> Iterator[list[int]]:
    """Yield a list for descriptors, and close them at the end."""
    descriptors: list[int] = []
    try:
        yield descriptors
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
