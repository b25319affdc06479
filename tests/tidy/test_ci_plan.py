"""What CI chooses when not all system tests fit."""

import os
import subprocess

import pytest

from tests.runner.ci_plan import AREAS, estimate_seconds, plan_files
from tests.runner.git_history import describe_commit, list_changed_paths
from tests.runner.tiers import RecordedFile, area_of, read_files

FILES = [
    RecordedFile(f"{folder}/test_{number}.py", "system", 10, 10)
    for folder in ("process/jobs", "process/mesh", "process/streams", "unit/features/streams/logic")
    for number in range(10)
]


def plan(changed_paths, seconds, commit="a"):
    return plan_files(FILES, changed_paths, commit, seconds, clusters=1)


@pytest.mark.parametrize(("seconds", "count"), [(0, 0), (9, 0), (125, 12), (1000, 40)])
def test_the_plan_fills_the_time_and_no_more(seconds, count):
    chosen = plan(["agent/daemon/jobs/feature.py"], seconds)
    assert len({*chosen.changed, *chosen.rotating}) == count


def test_a_changed_test_file_comes_before_the_rest_of_the_changed_areas():
    for commit in "abcde":
        chosen = plan(["agent/features/streams/logic/video_boundaries.py", "tests/process/mesh/test_7.py"], 15, commit)
        assert [file.name for file in chosen.changed] == ["process/mesh/test_7.py"]


def test_changed_areas_leave_a_fifth_of_the_time_to_the_others():
    chosen = plan(["agent/features/streams/logic/video_boundaries.py"], 200)
    assert {area_of(file.name) for file in chosen.changed} == {"streams", "unit"}
    assert (len(chosen.changed), len(chosen.rotating)) == (16, 4)


def test_one_commit_always_picks_the_same_files_and_many_commits_pick_all():
    assert plan([], 100) == plan([], 100)
    assert {file for commit in range(30) for file in plan([], 100, str(commit)).rotating} == set(FILES)


def test_more_cores_do_not_shorten_a_single_file():
    assert estimate_seconds([RecordedFile("process/test_a.py", "system", 5, 300)], clusters=16) == 300


def test_every_area_names_its_source():
    assert {area_of(file.name) for file in read_files()} - {"unit", "properties"} == AREAS.keys()


def test_the_change_is_the_last_day_of_commits_unless_a_base_is_given(tmp_path):
    git = ["git", "-C", tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.org"]
    subprocess.run([*git, "init", "--quiet"], check=True)
    for name, date in {"old": "2020-01-01T12:00", "recent": "2020-01-05T09:00", "last": "2020-01-05T12:00"}.items():
        (tmp_path / name).touch()
        subprocess.run([*git, "add", name], check=True)
        subprocess.run([*git, "commit", "-qm", name], env=os.environ | {"GIT_COMMITTER_DATE": f"{date}:00"}, check=True)
    commit = describe_commit(tmp_path)
    (tmp_path / "new").touch()
    assert describe_commit(tmp_path) == f"{commit} with changes"
    assert list_changed_paths(tmp_path) == {"recent", "last", "new"}
    assert list_changed_paths(tmp_path, "HEAD~1") == {"last", "new"}
    with pytest.raises(SystemExit, match="knows no commit mian"):
        list_changed_paths(tmp_path, "mian")
