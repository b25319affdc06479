"""The wheels that a bundle of code brings, for sites that lack the packages that it needs.

The bundle names each file with its hash, so whoever approves its digest approves exactly these files. The files travel
as one blob, one after the other.
"""

from collections.abc import Callable, Sequence
from typing import Annotated, Final

from packaging.tags import Tag
from packaging.utils import canonicalize_name, parse_wheel_filename

from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.missing_packages import lacking
from agent.wire.messagepack_codec import AtMost, Length, Range

WHEELS_MAX: Final = 200
"""Large frameworks need some fifty packages, and each may have a wheel for several kinds of machine."""
WHEELS_BYTES_MAX: Final = 1 << 30
"""Size of all files together. The largest packages in wide use, with libraries for GPUs, take 300 MiB."""


class Wheel(Struct):
    """One wheel of the blob."""

    file: Annotated[str, AtMost(200)]
    """Name of the wheel, which says for which Python and machine it is."""
    size: Annotated[int, Range(1, WHEELS_BYTES_MAX)]
    sha256: Annotated[bytes, Length(32)]


def check_lock(wheels: Sequence[Wheel]) -> None:
    """Check that all names are those of wheels.

    Raises:
        Malformed: a name is not that of a wheel, or the files are too large.
    """
    for wheel in wheels:
        try:
            parse_wheel_filename(wheel.file)
        except ValueError:
            raise Malformed(f"the code brings a file {wheel.file!r}, which is not a wheel") from None
    if sum(wheel.size for wheel in wheels) > WHEELS_BYTES_MAX:
        raise Malformed("the code's wheels are too large", why=f"the limit is {WHEELS_BYTES_MAX}")


def wheels_needed(
    needs: Sequence[str], wheels: Sequence[Wheel], version_of: Callable[[str], str | None], tags: Sequence[Tag]
) -> tuple[tuple[Wheel, ...], str]:
    """Choose the wheels that a site has to unpack; none if it has all packages in the wanted versions.

    Args:
        needs: as in the bundle.
        wheels: those that the bundle brings, in any number for each package.
        version_of: returns the version of a package that the site has, or None.
        tags: what the site's Python can load, the best first.

    Returns:
        One wheel for each package, and why the code cannot run at the site all the same; empty if it can.
    """
    if not (lacks := lacking(needs, version_of)):
        return (), ""
    ranks = {tag: rank for rank, tag in enumerate(tags)}
    brought, chosen = dict[str, str](), dict[str, tuple[int, Wheel]]()
    for wheel in wheels:
        package, version, _, fits = parse_wheel_filename(wheel.file)
        brought[package] = str(version)
        rank = min((ranks[tag] for tag in fits if tag in ranks), default=None)
        if rank is not None and (package not in chosen or rank < chosen[package][0]):
            chosen[package] = rank, wheel
    for name, wanted in brought.items():
        if name not in chosen and version_of(name) != wanted:
            named = next(wheel.file for wheel in wheels if parse_wheel_filename(wheel.file)[0] == name)
            python = tags[0] if tags else "unknown"
            return (), (
                f"this site lacks the package {lacks}, and {named}, which the code brings, does not fit its Python"
                f" ({python}); the author can add a wheel that does: see Packages in docs/reference/training-code.md"
            )
    others = [need for need in needs if lacking([need], lambda name: brought.get(canonicalize_name(name)))]
    if lacks := lacking(others, version_of):
        return (), f"this site lacks the package {lacks}"
    return tuple(wheel for _, wheel in chosen.values()), ""
