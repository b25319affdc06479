"""An erasure empties a job's work folders, and keeps what the job cannot compute again."""

from agent.drivers.training.work_folder_erasure import erase_work


def test_only_the_weights_of_finished_rounds_stay_in_work_folders(tmp_path):
    kept = {"work/personal-3", "work/control-3", "work/update-3.safetensors", "rows", "elsewhere/data.csv"}
    gone = {"work/checkpoint-ab/state", "work/.cache/rows", "work.reader/shard", "part-1f/x", "incoming/x"}
    for file in map(tmp_path.joinpath, kept | gone):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    (tmp_path / "work/link").symlink_to(tmp_path / "elsewhere")
    erase_work(tmp_path)
    assert {str(file.relative_to(tmp_path)) for file in tmp_path.rglob("*") if file.is_file()} == kept
