"""Every test is in one of the two tiers, and the quick one keeps its budget."""

from types import SimpleNamespace

import pytest

from tests.runner import tiers
from tests.runner.marks import check_promises_always_run, select_quick
from tests.runner.promises import REAL_VLLM, UPGRADE, read_compliance_tests, select_promised
from tests.runner.tiers import TESTS, RecordedFile, read_files, read_table, select_tier, starts_sites, write_files

FILES = read_files()
QUICK = select_tier("quick", FILES)


def test_every_test_file_is_in_a_tier():
    in_tiers = {TESTS / file.name for file in QUICK + select_tier("system", FILES)}
    assert in_tiers == set(TESTS.rglob("test_*.py"))


def test_the_recorded_files_exist():
    assert read_table().keys() - {file.name for file in FILES} == set(), "rename or remove them in tests/times.csv"


def test_the_quick_tier_keeps_its_budget():
    remedy = "make tests cheaper, or move files to the tier system in tests/times.csv"
    assert sum(file.cpu_s for file in QUICK) <= tiers.QUICK_CPU_S_MAX, remedy
    computing = [file for file in QUICK if not starts_sites(file.name)]
    assert [file for file in computing if file.cpu_s > tiers.QUICK_FILE_CPU_S_MAX] == [], remedy


def test_few_files_lack_a_recorded_time():
    assert len(FILES) - len(read_table()) <= tiers.UNRECORDED_FILES_MAX, "run the tests as root, then `make test-times`"


def test_the_quick_tier_serves_trains_and_streams_with_real_sites():
    assert {"requests", "jobs", "streams"} <= {tiers.area_of(file.name) for file in QUICK}


def test_a_new_file_is_quick_unless_it_starts_sites(tmp_path):
    for name in ("process/test_new.py", "unit/test_heavy.py", "unit/test_new.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    heavy = RecordedFile("unit/test_heavy.py", "system", 9.5, 12.0)
    write_files([heavy], tmp_path)
    files = read_files(tmp_path)
    assert heavy in files
    assert [file.tier for file in files] == ["system", "system", "quick"]


def test_a_test_that_needs_root_is_left_to_the_system_tier_only_if_that_has_its_file():
    name = "unit/test_a.py"
    plain = SimpleNamespace(nodeid="plain", path=TESTS / name, get_closest_marker="".__eq__)
    as_root = SimpleNamespace(nodeid="as_root", path=TESTS / name, get_closest_marker="root".__eq__)
    assert select_quick([plain, as_root], [RecordedFile(name, "both", 1, 1)]) == [plain]
    with pytest.raises(pytest.UsageError, match="no tier would run as_root"):
        select_quick([plain, as_root], [RecordedFile(name, "quick", 1, 1)])


def test_ci_always_has_the_files_of_the_compliance_promises_an_upgrade_and_vllm():
    promised = {file.name for file in select_promised(FILES)}
    assert {UPGRADE, REAL_VLLM} <= promised
    assert {test.partition("::")[0] for test in read_compliance_tests()} <= {(TESTS / name).name for name in promised}


def test_the_test_of_a_promise_cannot_be_left_to_make_prove():
    file, name = min(read_compliance_tests()).split("::")
    module = SimpleNamespace(iter_markers=lambda: [pytest.mark.prove])
    item = SimpleNamespace(nodeid=name, path=TESTS / file, originalname=name, parent=module, function=None)
    with pytest.raises(pytest.UsageError, match="remove its mark prove"):
        check_promises_always_run([item])
