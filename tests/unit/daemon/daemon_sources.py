"""The source files of the control process, with those of the features."""

from pathlib import Path

from agent import daemon
from agent.drivers.system.feature_registry import list_features

FOLDERS = (Path(daemon.__file__).parent, *(feature.folder / "daemon" for feature in list_features()))


def read_daemon_source():
    """Leave out the declarations of dormant features, which only repeat what those have."""
    return "".join(path.read_text() for folder in FOLDERS for path in folder.rglob("*.py") if path.stem != "dormant")
