"""Every test is in one of the two tiers."""

from types import SimpleNamespace

from tests.run_tier import areas
from tests.tiers import HEAVY_SIMULATIONS, QUICK_PROCESS_FILES, TESTS, in_tier


def item(file, mark=""):
    return SimpleNamespace(nodeid=f"tests/{file}::test", path=TESTS / file, get_closest_marker=mark.__eq__)


def test_the_system_tier_has_what_the_quick_one_leaves_and_the_tests_that_those_build_on():
    quick = [item("unit/test_a.py"), item("simulation/test_new.py"), item(QUICK_PROCESS_FILES[0])]
    both = [item(QUICK_PROCESS_FILES[1])]
    system = [item(QUICK_PROCESS_FILES[1], "system"), item("unit/test_a.py", "root")]
    system += [item(HEAVY_SIMULATIONS[0]), item("process/new/test_new.py")]
    assert in_tier("quick", quick + both + system) == quick + both
    assert in_tier("system", quick + both + system) == both + system


def test_the_listed_files_exist():
    assert [name for name in (*QUICK_PROCESS_FILES, *HEAVY_SIMULATIONS) if not (TESTS / name).exists()] == []


def test_every_test_file_is_in_an_area():
    paths = {TESTS / path for paths in areas().values() for path in paths}
    assert [file for file in TESTS.rglob("test_*.py") if paths.isdisjoint({file, *file.parents})] == []
