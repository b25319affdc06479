"""Writes JPEG photos into the folder given: photos-1 and photos-2 for two sites, and new for an application.

They are parts of scikit-learn's two sample photos, in many sizes. A second argument gives their number for each class
and folder.
"""

import sys
from pathlib import Path

try:
    import numpy as np
    from PIL import Image
    from sklearn.datasets import load_sample_image
except ModuleNotFoundError as error:
    sys.exit(f"{error}: run `make install EXTRAS=examples,images`, and use .venv/bin/python")

SCENES = {
    "blossom": ("flower.jpg", (200, 110, 430, 340)),
    "lake": ("china.jpg", (380, 170, 640, 290)),
    "leaves": ("flower.jpg", (0, 0, 160, 427)),
    "temple": ("china.jpg", (70, 60, 300, 330)),
    "trees": ("china.jpg", (330, 310, 640, 427)),
}
"""The photo of each class, and left, top, right and bottom of its region."""

count, chance = int(sys.argv[2]) if sys.argv[2:] else 60, np.random.default_rng(1)
for label, (file, (left, top, right, bottom)) in SCENES.items():
    whole = Image.fromarray(load_sample_image(file))
    for name in ("photos-1", "photos-2", "new"):
        folder = Path(sys.argv[1], name, label)
        folder.mkdir(parents=True, exist_ok=True)
        for number in range(count * (2 if name == "new" else 1)):
            width, height = map(int, chance.integers(24, 72, 2))
            x, y = (int(chance.integers(left, right - width)), int(chance.integers(top, bottom - height)))
            part = whole.crop((x, y, x + width, y + height)).resize((4 * width, 4 * height))
            part.save(folder / f"{name}-{number}.jpg", quality=int(chance.integers(60, 95)))
