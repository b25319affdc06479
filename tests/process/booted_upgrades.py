"""Other versions of the agent for a booted system, and how it takes them."""

from pathlib import Path

from booted_system import System

from agent.foundation.errors import AtollError

OTHER = """
version=$1 spoil=$2 base=/opt/atoll/extras/base place=/opt/atoll/versions/$1 packages=lib/python3.11/site-packages
[ -d $base ] || { mkdir -p /opt/atoll/extras; cp -al "$(readlink -f /opt/atoll/current)" $base; }
top=/root/made$place
rm -rf /root/made
mkdir -p /root/made/DEBIAN $top/bin $top/$packages
cp $base/python/bin/python3.11 $top/bin/
echo "home = $base/python/bin" > $top/pyvenv.cfg
echo "import site; site.addsitedir('$base/$packages')" > $top/$packages/base.pth
cp -r $base/$packages/agent $top/$packages/
rm -rf $top/$packages/agent/__pycache__
echo "__version__ = '$version'" > $top/$packages/agent/__init__.py
printf '#!/bin/sh\\nexec %s/bin/python3.11 "$@"\\n' $place > $top/bin/python
printf '#!%s/bin/python3.11\\n%s\\nfrom agent.cli.main import main\\nraise SystemExit(main())\\n' $place "$spoil" > $top/bin/atoll
chmod 755 $top/bin/*
printf 'Package: atoll\\nVersion: %s\\nArchitecture: amd64\\nMaintainer: x\\nDescription: x\\n' $version > /root/made/DEBIAN/control
dpkg-deb -Znone --build /root/made /root/$version.deb
"""  # noqa: E501 - embedded source keeps its own lines
"""Makes a package of another version, which shares Python and the libraries with the installed one."""
ASKING = """
import http.client, os, time
asked = 0
while not os.path.exists("/root/enough"):
    connection = http.client.HTTPConnection("127.0.0.1:8000", timeout=60)
    connection.request("GET", "/v2/health/live")
    assert connection.getresponse().status == 200
    asked += 1
    time.sleep(0.05)
print(asked)
"""


def begin(system: System, version: str, spoil: str = "") -> None:
    system.run("sh", "-euc", OTHER, "sh", version, spoil)
    system.run("atoll", "upgrade", f"/root/{version}.deb", "--observe", "1s")


def present(system: System) -> str:
    return Path(system.run("readlink", "/opt/atoll/current").strip()).name


def here(system: System) -> dict[str, str]:
    """The version that runs, and how far the upgrade is; nothing while the agent restarts."""
    try:
        found = system.admin.get("/1/upgrade")
    except AtollError as error:
        return {"version": "", "stage": "", "reason": str(error)}
    return {**found["release"]["here"], "version": found["version"]}


def ended(system: System, version: str, stage: str) -> bool:
    found = here(system)
    return found["version"] == version and found["stage"] == stage
