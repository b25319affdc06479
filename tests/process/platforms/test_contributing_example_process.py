"""The feature that CONTRIBUTING.md prints works as printed, in a copy of the program."""

import json
import re
import shutil
import subprocess
import sys

import pytest
from daemon_cluster import ROOT, make_founder, running, scratch
from idle_modules import list_unexpected
from program_copy import SiteOfCopy, copy_without

pytestmark = pytest.mark.process

GREETER = "agent/features/greeter"
PRINTED_FILE = re.compile(r"```\w+\n(# (?:agent/features/)?greeter/([\w/.]+).*?)```", re.DOTALL)
WIRING = '"daemon.feature:wire_greeter"'


def write_printed_files(page, program):
    for text, name in PRINTED_FILE.findall((ROOT / page).read_text()):
        path = program / GREETER / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        (path.parent / "__init__.py").write_text('"""A part of the greeter."""\n')


def replace(path, old, new):
    text = path.read_text()
    assert old in text
    path.write_text(text.replace(old, new))


def lint(program):
    shutil.copy(ROOT / "pyproject.toml", program)
    for arguments in (["check"], ["format", "--diff"]):
        subprocess.run([sys.executable, "-m", "ruff", *arguments, GREETER], cwd=program, check=True, timeout=60)


def start_reporting(site):
    """Start the site with the routes of ``reporting_agent.py``."""
    command = site.program
    site.program = (*command[:-2], str(ROOT / "tests/process/reporting_agent.py"))
    site.start().wait_ready()
    site.program = command


@pytest.fixture
def site():
    with scratch() as folder:
        site = SiteOfCopy(folder, "shop")
        make_founder(site)
        site.copy = folder / "program"
        site.program = copy_without(site.copy, ())
        write_printed_files("CONTRIBUTING.md", site.copy)
        replace(site.copy / "agent/features/__init__.py", '    "web_ui",', '    "greeter",\n    "web_ui",')
        with running(site):
            yield site


def test_the_example_has_its_command_setting_and_route(site):
    lint(site.copy)
    start_reporting(site)
    assert site.cli("greet").stdout == "Hello\n"
    assert json.loads(site.cli("greet", "--json").stdout) == site.get("/1/greeting") == {"text": "Hello"}

    (settings,) = re.findall(r"```toml\n(.*?)```", (ROOT / "CONTRIBUTING.md").read_text(), re.DOTALL)
    site.configure(settings)
    site.cli("reload")
    assert site.cli("greet").stdout == "Ahoy\n"

    loaded = site.get("/test/loaded")
    assert "greeter.daemon.feature" in loaded["modules"]
    assert list_unexpected(loaded) == []
    assert "Traceback" not in site.log()


def test_the_example_loads_on_demand_as_the_guide_says(site):
    write_printed_files("docs/contribute.md", site.copy)
    lint(site.copy)
    on_demand = f'OnDemand({WIRING}, "daemon.dormant:DORMANT")'
    assert on_demand in (ROOT / "docs/contribute.md").read_text()
    replace(site.copy / GREETER / "manifest.py", WIRING, on_demand)
    replace(site.copy / GREETER / "manifest.py", "Manifest, ", "Manifest, OnDemand, ")
    assert "the feature greeter has the async function" in site.cli("doctor", ok=False).stdout

    replace(site.copy / GREETER / "daemon/feature.py", "async def wire_greeter", "def wire_greeter")
    start_reporting(site)
    assert "greeter.daemon.feature" not in site.get("/test/loaded")["modules"]
    assert site.cli("greet").stdout == "Hello\n"


def test_mistakes_reach_the_author_without_a_traceback(site):
    manifest = site.copy / GREETER / "manifest.py"
    replace(manifest, 'settings=(Section("greeter", "settings:GreeterSection"),),', "")
    site.start().wait_ready()
    assert "the feature greeter reads GreeterSection" in site.cli("greet", ok=False).stderr
    site.stop()

    replace(site.copy / GREETER / "daemon/feature.py", "/1/greeting", "/1/status")
    assert "the feature greeter has the route GET /1/status" in site.cli("run", ok=False).stderr

    replace(manifest, f"({WIRING},)", f"({WIRING})")
    error = site.cli("status", ok=False).stderr
    assert "the feature greeter has no tuple in `wirings`" in error
    assert "Traceback" not in error
