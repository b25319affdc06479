"""Makes sure that a job's ``start`` answers as it did in the job that has trained it.

Weights follow inputs that have moved before the file is uploaded, so sites of every release get the right ones. If the
answers may still differ, the job says so, and its result has to reach the earlier job's metrics.
"""

import base64
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import BinaryIO

from agent.cli.jobs.base_model_checks import BaseFile
from agent.cli.jobs.checks_without_data import LOGS
from agent.cli.jobs.local_trainer import why_no_trainer
from agent.cli.jobs.start_parameters import Start
from agent.cli.jobs.status import read_job
from agent.cli.shared.catalog_document_submission import find_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.drivers.model_files.safetensors_files import read_header
from agent.drivers.system.blocking_call import run_blocking
from agent.drivers.training.processes import Trainers
from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.errors import AtollError, NotFound, UsageError
from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile
from agent.logic.distribution.manifest import build, digest_of, encode
from agent.logic.training.trainer_messages import DataOutline, InputOrderReply
from agent.wire.answers.code import BundleContent, CodeList
from agent.wire.answers.jobs import JobColumns
from agent.wire.catalog_documents import NO_PRIVACY, Job
from agent.wire.data_report import ColumnInfo
from agent.wire.limits import CHUNK_BYTES

CONSEQUENCE = "A result that is clearly worse than that job's is not published (docs/train/experiments.md)"


def match_start(
    start: Start, bundle: CodeBundle | None, base: BaseFile | None, connect: Callable[[], AdminClient]
) -> bool:
    """Move the weights in ``start.path`` if necessary; return ``Job.is_start_altered``."""
    if bundle is None or not start.is_result:
        return False
    try:
        difference = _find_difference(connect(), start, bundle, base)
    except AtollError as error:
        why = str(error).removesuffix(LOGS)
        difference = f"the base and inputs of {start.job} cannot be compared, so keep them as they were: {why}"
    if difference:
        note(clean(f"atoll: {difference}. {CONSEQUENCE}"))
    return bool(difference)


def _find_difference(client: AdminClient, start: Start, bundle: CodeBundle, base: BaseFile | None) -> str:
    earlier = find_body(client, Job, "job", start.job)
    if earlier is None or not earlier.code:
        raise NotFound(f"{client.this_site} knows no code of that job")
    if bundle.is_detector and _read_code(client, earlier, bundle).classes != bundle.classes:
        return ""  # the recipe has rebuilt the base for the new classes
    if earlier.base != (_digest(base.content.open()) if base else b""):
        return f"{start.job} had another base, so its parameters may not fit this one; name the same base to keep them"
    if bundle.has_base_folder:  # a model of transformers takes its inputs by name
        return ""
    code = _read_code(client, earlier, bundle)
    if [file.content for file in code.files] == [file.content for file in bundle.files]:
        return ""
    _require_comparable(client, earlier, start, bundle)
    columns = JobColumns.read(client.for_job(earlier.id).get(f"/1/jobs/{earlier.id}/columns")).columns
    outline = DataOutline(tuple(ColumnInfo(column.name, column.kind) for column in columns))
    reply = run_blocking(_compare_inputs(earlier, code, bundle, base.path if base else None, start, outline))
    if reply.has_moved:
        note(clean(f"atoll: {start.job} had its inputs in another order; each keeps its weights"))
    if reply.is_alike:
        return ""
    return (
        f"with this code, the parameters of {start.job} may give other predictions; compare its inputs and their scales"
    )


def _require_comparable(client: AdminClient, earlier: Job, start: Start, bundle: CodeBundle) -> None:
    if why := why_no_trainer(("torch", *bundle.needs)):
        raise UsageError(why)
    if any(row.digest == earlier.code.hex() and row.refused for row in CodeList.read(client.get("/1/code")).code):
        raise UsageError(f"its code is revoked at {client.this_site}")
    rounds = read_job(client.for_job(earlier.id), earlier.id).rounds_done
    digest = read_header(start.source).untied_from or _digest(start.source.open("rb")).hex()
    if digest not in {row.parameters for row in rounds}:  # its author may have moved them
        raise UsageError("the file differs from the parameters of its rounds")


def _digest(file: BinaryIO) -> bytes:
    with file:
        return digest_of(encode(build(iter(partial(file.read, CHUNK_BYTES), b""))))


def _read_code(client: AdminClient, job: Job, like: CodeBundle) -> CodeBundle:
    found = BundleContent.read(client.get(f"/1/code/{job.code.hex()}"))
    return CodeBundle(
        found.main,
        tuple(SourceFile(file.path, base64.b64decode(file.content)) for file in found.files),
        classes=tuple(Classes(column, tuple(names)) for column, names in found.classes.items()),
        share=like.share,
        types=tuple(found.types.items()),
    )


async def _compare_inputs(
    earlier: Job, code: CodeBundle, bundle: CodeBundle, base: Path | None, start: Start, outline: DataOutline
) -> InputOrderReply:
    before = JobFiles(start.path.with_name("earlier-code"), base)
    before.code.write_bytes(code.packed())
    now = JobFiles(start.path.with_name("code"), base)
    now.code.write_bytes(replace(bundle, wheels=()).packed())
    job = replace(earlier, publish="", publish_as="", privacy=NO_PRIVACY, correction="none")
    trainers = Trainers(jobs_dir=start.path.with_name("jobs"))
    try:
        reply, moved = await trainers.match_inputs(job, before, now, start.source, outline, code.classes)
    finally:
        await trainers.close()
    if moved is not None:
        start.replace_tensors(moved)
    return reply
