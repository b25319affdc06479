from pathlib import Path

from agent.drivers.datasets.idx_file_names import HELD_OUT, TRAINED_ON, find


def test_the_usual_name_comes_first_and_the_first_prefix_before_the_second(tmp_path: Path) -> None:
    for name in ("TEST-IMAGES-IDX3-UBYTE", "t10k-images.idx3-ubyte.gz", "t10k-images-idx3-ubyte"):
        (tmp_path / name).touch()
        assert find(tmp_path, HELD_OUT, "images") == tmp_path / name
    assert find(tmp_path, HELD_OUT, "labels") is None
    assert find(tmp_path, TRAINED_ON, "images") is None


def test_other_files_are_no_part_of_a_set(tmp_path: Path) -> None:
    for name in ("train-images-idx3-ubyte.txt", "my-train-images-idx3-ubyte", "train-images-idx1-ubyte"):
        (tmp_path / name).touch()
    assert find(tmp_path, TRAINED_ON, "images") is None
