"""The kind of machine for which wheels are fetched.

All sites are taken to have the Python of the one that the command talks to. At a site, they are also taken to have its
processor. A laptop says nothing about that, so there the wheels are those for x86-64.
"""

import platform
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from packaging.tags import Tag, compatible_tags, cpython_tags

from agent.cli.shared.client import AdminClient
from agent.cli.shared.site_queries import read_status
from agent.drivers.system.installed_packages import wheel_tags
from agent.drivers.system.platforms import IS_LINUX

PYTHON: Final = "3.11"
"""That of the Debian package and the container images."""
GLIBC_MINORS: Final = range(35, 4, -1)
"""From the C library of Ubuntu 22.04, the oldest system that the packages support, down to that of manylinux1."""
_OLD_NAMES: Final = ("manylinux2014", "manylinux2010", "manylinux1")


@dataclass(frozen=True, slots=True)
class WheelTarget:
    """A Python on a kind of machine."""

    tags: frozenset[Tag]
    """Of the wheels that it can load."""
    markers: Mapping[str, str]
    """The environment markers in which it differs from this Python."""
    pip_options: tuple[str, ...]
    name: str
    """For messages."""


def this_machine() -> WheelTarget:
    """Return the Python that runs this command."""
    return WheelTarget(
        frozenset(wheel_tags()), {}, (), "Python {}.{} on this kind of machine".format(*sys.version_info)
    )


def sites(client: AdminClient | None = None) -> WheelTarget:
    """Return what sites are taken to be."""
    version = "" if client is None else read_status(client).python
    if not IS_LINUX or (client is not None and client.is_login):
        return packaged_site(version or PYTHON)
    if version in ("", "{}.{}".format(*sys.version_info)):
        return this_machine()
    return packaged_site(version, platform.machine())  # as in a notebook beside a site from the Debian package


def packaged_site(version: str = PYTHON, machine: str = "x86_64") -> WheelTarget:
    """Return a site from the Debian package, or one like it with another version of Python."""
    names = (*(f"manylinux_2_{minor}" for minor in GLIBC_MINORS), *_OLD_NAMES)
    platforms = [f"{name}_{machine}" for name in names]
    numbers, abi = tuple(map(int, version.split("."))), f"cp{version.replace('.', '')}"
    tags = (*cpython_tags(numbers, [abi], platforms), *compatible_tags(numbers, abi, platforms))
    markers = {
        "os_name": "posix",
        "sys_platform": "linux",
        "platform_system": "Linux",
        "platform_machine": machine,
        "python_version": version,
        "python_full_version": f"{version}.0",
    }
    options = (f"--python-version={version}", "--implementation=cp", *(f"--platform={name}" for name in platforms))
    name = f"the sites' Python {version} on Linux {machine.replace('_', '-')}"
    return WheelTarget(frozenset(tags), markers, options, name)
