"""A job with its own code, for tests that drive a site's trainers without the site."""

import hashlib

from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.ids import JobId
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.wire.catalog_documents import Job

JOB = Job(
    JobId("line-00000001"),
    recipe="code",
    dataset="points",
    committee=(),
    rounds=3,
    epochs=1,
    batch=12,
    learning_rate=0.1,
    seed=7,
    sites_min=1,
    round_timeout_s=60.0,
    publish="",
    residency=(),
    code=bytes(32),
)


def bundled(folder, source, **keys):
    packed = CodeBundle("job.py", (SourceFile("job.py", source.encode()),), **keys).packed()
    path = folder / f"{hashlib.sha256(packed).hexdigest()}.bundle"
    path.write_bytes(packed)
    return JobFiles(path)
