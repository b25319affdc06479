"""Two older sets of the libraries for tables. They have no builds for the checkout's Python."""

import os
import subprocess
import tempfile
from pathlib import Path

from tests.debian_programs import CACHE, ROOT
from tests.packaged_python import packaged_python

VERSIONS = {
    "older": {"scikit-learn": "1.6.1", "xgboost-cpu": "3.0.5", "lightgbm": "4.5.0", "catboost": "1.2.8"},
    "oldest": {"scikit-learn": "1.3.2", "xgboost-cpu": "2.1.4", "lightgbm": "4.1.0", "catboost": "1.2.5"},
}
BESIDE = {"older": [], "oldest": ["numpy==1.26.4", "pandas==2.2.3", "pytz"]}
PACKAGES = {"sklearn": "scikit-learn", "xgboost": "xgboost-cpu", "lightgbm": "lightgbm", "catboost": "catboost"}


def install(age):
    """Return the folder with this set."""
    folder = CACHE / f"tables-{age}"
    if not folder.is_dir():
        needs = [f"{name}=={version}" for name, version in VERSIONS[age].items()]
        unfinished = tempfile.mkdtemp(dir=CACHE)
        pip = [packaged_python(), "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile"]
        subprocess.run([*pip, "--target", unfinished, *needs, *BESIDE[age]], check=True)
        Path(unfinished).rename(folder)
    return folder


def run_with(age, *arguments):
    """Run Python with this set in the place of the installed libraries."""
    environment = os.environ | {"PYTHONPATH": str(install(age)), "OMP_NUM_THREADS": "1"}
    command = [packaged_python(), "-W", "ignore", "-m", *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout
