"""Keeps a site's secret for each secure sum on disk, with the plain update and metrics that it will hide.

The files lie beside the trainer's ``work`` folder, so the job's code cannot read them, and no backup has them. They are
durable before the public key leaves, and never change: a restarted site then makes the same masked bytes again, whereas
the same masks on other numbers would give away their difference.
"""

import os
from collections.abc import Callable
from dataclasses import field
from hashlib import sha256
from pathlib import Path
from typing import Annotated, Final, Literal

from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.state_files import move_into_place, replace_file
from agent.features.privacy.logic.secure_sums.metric_rows import round_key
from agent.features.privacy.logic.secure_sums.site_secret import SECRET_BYTES, public_key
from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.logic.training.job_spec_fields import sum_terms_digest
from agent.logic.training.trainer_messages import AttemptFailed, Metrics
from agent.wire.catalog_documents import BlobDigest, Job
from agent.wire.mesh_calls import MetricCounts
from agent.wire.messagepack_codec import Length, pack, unpack

FOLDER: Final = "secure"
UNUSED_MAX: Final = 4
"""Keys of one round that are in no cohort yet. Each attempt makes one, and with it a file as large as the model."""
KEY_IS_GONE: Final = "the site no longer has its key for this sum"


class StoredSecret(Struct):
    """What a site needs to take part in one sum."""

    secret: Annotated[bytes, Length(SECRET_BYTES)] = field(repr=False)
    base: BlobDigest
    """The parameters that it has evaluated, and trained from."""
    metrics: Metrics
    counts: MetricCounts | None
    has_update: bool


class SumSecrets:
    """The secrets of all jobs. Every method blocks, and may raise ``OSError``."""

    def __init__(self, folder: Callable[[str], Path]) -> None:
        """``folder`` returns the folder of a job id."""
        self._folder = folder

    def keep(
        self,
        job: Job,
        round_: int,
        base: BlobDigest,
        metrics: Metrics,
        counts: MetricCounts | None,
        update: Path | None,
    ) -> bytes:
        """Draw a secret, and return the key to offer. ``update`` is moved here; None: only metrics are summed."""
        kept = StoredSecret(os.urandom(SECRET_BYTES), base, metrics, counts, update is not None)
        key = pack(round_key(public_key(kept.secret), metrics, counts, sum_terms_digest(job)))
        path = self.path(job.id, round_, key, "secret")
        if not path.parent.exists():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # a region's trainer has another folder
            synced(path.parent.parent)
            synced(path.parent.parent.parent)
        _make_room(path.parent, round_)
        if update is not None:
            move_into_place(update, path.with_suffix(".update"))
        replace_file(path, pack(kept), draft=path.with_suffix(".new"))  # a name that ``forget`` finds
        return key

    def use(self, job_id: str, round_: int, key: bytes, **terms: bytes) -> StoredSecret:
        """Return what was kept with ``key``, which from now on serves these ``terms`` only.

        The job's machine decides the same from the database; this holds also if that is replaced by an older one.

        Raises:
            AttemptFailed: the key is gone, or was used with another value of a term.
        """
        path = self.path(job_id, round_, key, "secret")
        try:
            kept = unpack(StoredSecret, path.read_bytes())
        except (FileNotFoundError, Malformed):
            why = "the round is over, the site was restored, or the key's file is damaged"
            raise AttemptFailed(KEY_IS_GONE, why=why, summary=KEY_IS_GONE, cause="site") from None
        for name, value in terms.items():
            link, wanted = path.with_suffix(f".{name}"), Path(sha256(value).hexdigest())
            try:
                link.symlink_to(wanted)  # creates name and content in one step, and only once
            except FileExistsError:
                if link.readlink() != wanted:
                    what = f"the site has used its key for this sum already, and refuses a change of its {name}"
                    raise AttemptFailed(what, summary=what, cause="site") from None
        return kept

    def path(self, job_id: str, round_: int, key: bytes, kind: Literal["secret", "update"]) -> Path:
        """Return where a file of this key is."""
        return self._folder(job_id) / FOLDER / f"{round_}-{sha256(key).hexdigest()[:32]}.{kind}"

    def forget(self, job_id: str, until: int) -> None:
        """Delete all that was kept for the rounds up to ``until``."""
        for path in (self._folder(job_id) / FOLDER).glob("*-*"):
            number = path.name.partition("-")[0]
            if number.isdecimal() and int(number) <= until:
                path.unlink(missing_ok=True)


def _make_room(folder: Path, round_: int) -> None:
    """Delete the round's oldest keys that no cohort has."""
    keys = sorted(folder.glob(f"{round_}-*.secret"), key=lambda path: -path.stat().st_mtime_ns)
    unused = [path for path in keys if not path.with_suffix(".cohort").is_symlink()]
    for path in unused[UNUSED_MAX - 1 :]:
        path.with_suffix(".update").unlink(missing_ok=True)
        path.unlink(missing_ok=True)
