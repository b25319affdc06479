"""Writes made-up patients into the folder given: visits-1.csv and visits-2.csv for sites, new.csv for requests.

The first site's patients are younger, so a site that standardized with its own mean would shift their ages.
"""

import csv
import sys
from pathlib import Path

try:
    import numpy as np
except ModuleNotFoundError as error:
    sys.exit(f"{error}: run `make install`, and use .venv/bin/python")

SMOKING = ["never", "former", "daily"]
random = np.random.default_rng(1)
for name, count, mean_age in (("visits-1", 2000, 42), ("visits-2", 2000, 68), ("new", 4000, 55)):
    age, bmi = random.normal(mean_age, 10, count).round(), random.normal(27, 4, count).round(1)
    platelets, smoking = random.normal(250_000, 60_000, count).round(), random.integers(0, 3, count)
    score = (age - 55) / 8 + (bmi - 27) / 4 + (platelets - 250_000) / 90_000 + smoking - 1
    risk = np.digitize(score + random.normal(0, 0.5, count), [-1.2, 1.2])
    with (Path(sys.argv[1]) / f"{name}.csv").open("w", newline="") as file:
        table = csv.writer(file)
        table.writerow(["platelets", "age", "smoking", "bmi", "risk"])
        for at in range(count):
            known_bmi = bmi[at] if random.integers(20) else ""
            label = ["low", "medium", "high"][risk[at]]
            table.writerow([platelets[at], age[at], SMOKING[smoking[at]], known_bmi, label])
