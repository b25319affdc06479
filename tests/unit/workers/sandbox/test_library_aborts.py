"""Real workers get files on which some versions of arro3 and calamine abort."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import openpyxl
import pyarrow as pa
import pytest
from pyarrow import parquet

from agent.cli.doctor.datasets import dataset_finding
from agent.config.sections.datasets import DatasetSection
from agent.drivers.training.job_files import parse_job_file
from agent.drivers.training.processes import Trainers
from agent.features.privacy.drivers.dataset_sums_process import read_sums
from agent.features.privacy.logic.data_statistics.worker_messages import SumsRequest
from agent.logic.training.trainer_messages import AttemptFailed, LocalData

pytestmark = pytest.mark.process

SUMMARY = "the site's dataset cannot be read"
DAMAGED = r"(?s)cannot read visits\.parquet.*(it is damaged|missing dictionary page)"


@pytest.fixture
def damaged(tmp_path: Path) -> Path:
    """A Parquet file whose page needs a dictionary that it lacks."""
    path = tmp_path / "visits.parquet"
    parquet.write_table(pa.table({"age": [34, 35]}), path, use_dictionary=False, data_page_version="1.0")
    two_values_encoded_as, plain, dictionary = b"\x2c\x15\x04\x15", b"\x00", b"\x10"
    path.write_bytes(path.read_bytes().replace(two_values_encoded_as + plain, two_values_encoded_as + dictionary, 1))
    return path


@pytest.mark.usefixtures("forks")
def test_doctor_names_a_damaged_parquet_file(damaged: Path) -> None:
    found = dataset_finding("visits", DatasetSection(path=damaged, code="approved"), damaged.parent)
    assert re.match(DAMAGED, found.evidence)
    assert found.mend.startswith("write the Parquet file again")


@pytest.mark.usefixtures("forks")
async def test_a_trainer_refuses_a_damaged_parquet_file(damaged: Path, tmp_path: Path) -> None:
    job = parse_job_file({"name": "a", "dataset": "d", "recipe": "mnist-2nn"}).job(identifier="a", committee=())
    trainers = Trainers(jobs_dir=tmp_path / "jobs")
    try:
        with pytest.raises(AttemptFailed, match=DAMAGED) as raised:
            await trainers.count_new_rows(job, LocalData(str(damaged)), None)
    finally:
        await trainers.close()
    assert raised.value.summary == SUMMARY


async def test_statistics_refuse_a_sheet_with_a_cell_far_from_the_table(tmp_path: Path) -> None:
    workbook = openpyxl.Workbook()
    workbook.active["A1"], workbook.active["XFD6000"] = "age", "note"  # 3 GB in calamine
    workbook.save(path := tmp_path / "visits.xlsx")
    failed = await read_sums(SumsRequest(LocalData(str(path)), ("*",), '{"dataset": "d"}', memory_bytes=2 << 30))
    assert "delete the cells far from the table" in failed.reason
    assert failed.summary == SUMMARY


def test_an_abort_within_the_block_is_reported() -> None:
    code = """if True:
        from agent.workers.sandbox.library_aborts import *
        report_aborts_with(lambda error: print(error.what, flush=True))
        with abort_reported_as(AtollError("it is damaged")):
            os.abort()"""
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, check=False).stdout == b"it is damaged\n"


def test_an_abort_after_the_block_reaches_the_former_handler() -> None:
    code = """if True:
        from agent.workers.sandbox.library_aborts import *
        import resource
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        report_aborts_with(print)
        with abort_reported_as(AtollError("it is damaged")):
            pass
        os.abort()"""
    done = subprocess.run([sys.executable, "-X", "faulthandler", "-c", code], capture_output=True, check=False)
    assert (done.returncode, done.stdout) == (-signal.SIGABRT, b"")
    assert b"Fatal Python error: Aborted" in done.stderr
