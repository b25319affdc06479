"""Compares the packages that a job's code needs with the packages installed at a site."""

from collections.abc import Callable, Iterable


def lacking(needs: Iterable[str], version_of: Callable[[str], str | None]) -> str:
    """Name the packages that are missing or have another version; empty if all are there.

    ``version_of`` returns the installed version of a package, or None.
    """
    found = (_lacking(need, version_of) for need in needs)
    return ", ".join(name for name in found if name)


def _lacking(need: str, version_of: Callable[[str], str | None]) -> str:
    from packaging.requirements import Requirement  # noqa: PLC0415 - 400 kB that a site without code does not need

    try:
        wanted = Requirement(need)
        if wanted.marker is not None and not wanted.marker.evaluate():
            return ""
        version = version_of(wanted.name)
        if version is None:
            return f"{wanted.name}{wanted.specifier}"
        if wanted.specifier.contains(version, prereleases=True):
            return ""
    except ValueError:  # the job's author wrote it: no package, no version, or no comparison
        return repr(need)
    return f"{wanted.name}{wanted.specifier} (it has {version})"
