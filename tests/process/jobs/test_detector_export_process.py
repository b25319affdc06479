"""Any site may aggregate a standing job, so one without frames must be able to export a detector."""

import asyncio
import tomllib

import pytest
from daemon_cluster import ROOT

from agent.cli.jobs.code_bundling import make_bundle
from agent.drivers.training.processes import Trainers
from agent.drivers.training.trainer_client import JobFiles
from agent.logic.bundles.column_kinds import BOX_CLASSES, BOXES, COLOUR
from agent.logic.federation.job_spec import parse_job_spec
from agent.wire.data_report import ColumnInfo

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]


@pytest.mark.usefixtures("forks")
def test_a_site_without_data_exports_a_detector_with_predict(tmp_path):
    path = ROOT / "examples/retraining/job.toml"
    spec, code = parse_job_spec(tomllib.loads(path.read_text())), JobFiles(tmp_path / "code")
    code.code.write_bytes(make_bundle(spec, path).packed())
    job = spec.with_code(bytes(32)).job(identifier="people-00000001", committee=())
    columns = ColumnInfo("image", COLOUR), ColumnInfo("boxes", BOXES), ColumnInfo("labels", BOX_CLASSES)

    async def export():
        trainers = Trainers(jobs_dir=tmp_path / "jobs")
        try:
            return await trainers.export(job, await trainers.initialise(job, None, code), None, code, columns)
        finally:
            await trainers.close()

    assert asyncio.run(export()).answers == "predict"
