"""The Python packages of this site, read from their metadata: no package is imported."""

from functools import cache
from importlib.metadata import PackageNotFoundError, version

from packaging.tags import Tag, sys_tags


def version_of(package: str) -> str | None:
    """Return the version of an installed package; None if it is missing."""
    try:
        return version(package)
    except PackageNotFoundError:
        if package == "xgboost-cpu":  # the full build computes the same
            return version_of("xgboost")
        return None


@cache
def wheel_tags() -> tuple[Tag, ...]:
    """Return the tags of wheels that this Python can load on this machine, the best first."""
    return tuple(sys_tags())
