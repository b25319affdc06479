"""Jobs on folders of images in the real sandbox, through ``atoll job try``."""

import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from preloaded import preloaded

from tests.tidy.examples import examples

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

JOB = (
    'name = "a"\ncode = "a.py"\ndataset = "a"\nrounds = 2\nepochs = 4\nbatch = 8\nclasses = { label = ["left", '
    '"top"] }\n'
)
LAZY = """
import random
from pathlib import Path
from PIL import ImageEnhance
from torch import nn

def model():
    return nn.Sequential(nn.Flatten(), nn.Linear(3 * 4 * 4, 2))

def small(image):
    return image.resize((4, 4))

def augmented(image):
    return ImageEnhance.Brightness(small(image)).enhance(random.uniform(0.8, 1.2))

def load(table):
    try:
        print(Path(SECRET).read_text())
    except PermissionError:
        pass
    return table.dataset(augmented if table.is_training else small)
"""
WITH_TIMM = """
import timm

def model():
    return timm.create_model("test_resnet", num_classes=2)

def load(table):
    return table.dataset(timm.data.create_transform(32, is_training=table.is_training, no_aug=True))
"""
WITH_BOXES = """
import torch, torchvision
from torchvision.transforms import v2

model = lambda: torch.nn.Linear(1, 1)

def load(table):
    _, target = table.dataset(v2.RandomHorizontalFlip(1))[0]
    print("flipped", target["boxes"].tolist())
    print("kept", torchvision.ops.nms(target["boxes"], torch.ones(1), 0.5).tolist())
"""


@pytest.fixture
def photos(tmp_path: Path) -> Path:
    """Only their EXIF tag tells the classes apart. One class is behind a link, and one file is cut off."""
    pixels = np.zeros((48, 48, 3), np.uint8)
    pixels[:, :24] = 200
    for name in ("train/left", "train/top", "val/left", "val/top"):
        (tmp_path / "photos" / name).mkdir(parents=True)
        exif = Image.Exif()
        exif[0x0112] = 6 if name.endswith("top") else 1
        for at in range(10):
            Image.fromarray(pixels + at).save(tmp_path / "photos" / name / f"{at}.jpg", exif=exif)
    (tmp_path / "photos/train/top").rename(tmp_path / "elsewhere")
    (tmp_path / "photos/train/top").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "elsewhere/key.pem").write_text("the site's key")
    cut = tmp_path / "photos/train/left/3.jpg"
    cut.write_bytes(cut.read_bytes()[:-40])
    return tmp_path / "photos"


def try_job(photos: Path, code: str, job: str = JOB):
    (photos.parent / "a.py").write_text(code)
    (photos.parent / "a.toml").write_text(job)
    words = ["job", "try", str(photos.parent / "a.toml"), "--data", str(photos), "--sites", "1", "--json"]
    return preloaded(for_sites=True).run(words, "", "", 800)


def test_a_lazy_dataset_is_trained_evaluated_and_exported(photos: Path) -> None:
    code = LAZY.replace("SECRET", repr(str(photos.parent / "elsewhere/key.pem")))
    done = try_job(photos, code, f'{JOB}publish = "a"\nneeds = ["pillow"]\n')
    assert done.returncode == 0, done.stdout + done.stderr
    told = json.loads(done.stdout)
    assert (told["samples"], told["rounds"][-1]["metrics"]["accuracy"]) == ([19], 1.0)
    (warning,) = told["warnings"]
    assert "damaged files are left out" in warning
    assert "left out train/left/3.jpg: image file is truncated" in done.stderr
    assert "the site's key" not in done.stderr
    assert "takes its place" not in done.stderr
    assert "could not find out" not in done.stderr


@pytest.mark.prove  # it fetches packages from pip's index
def test_timm_and_torchvision_come_with_the_job(photos: Path) -> None:
    job = JOB.replace("epochs = 4", "epochs = 20")
    done = try_job(photos, WITH_TIMM, f'{job}publish = "a"\nneeds = ["timm", "torchvision"]\n')
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["rounds"][-1]["metrics"]["accuracy"] == 1.0


@pytest.mark.prove  # it fetches packages from pip's index
def test_the_transforms_of_the_manual_train(photos: Path) -> None:
    (shown,) = [example for example in examples() if example.language == "python" and "torchvision" in example.text]
    model = "model = lambda: torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(3 * 224 * 224, 2))"
    done = try_job(photos, f"{shown.text}\n{model}\n", f'{JOB}needs = ["torchvision"]\n')
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["samples"] == [19]


@pytest.mark.prove  # it fetches packages from pip's index
def test_boxes_move_with_the_image_and_a_missing_operator_is_explained(photos: Path) -> None:
    for file in photos.glob("*/*/*.jpg"):
        file.with_suffix(".txt").write_text("0 0.25 0.5 0.5 0.5")
    job = JOB.replace('label = ["left", "top"]', 'labels = ["0"]')
    done = try_job(photos, WITH_BOXES, f'{job}needs = ["torchvision"]\n')
    assert "flipped [[24.0, 12.0, 48.0, 36.0]]" in done.stderr
    assert "kept [0]" in done.stderr or "bring the wheel that fits" in done.stderr
