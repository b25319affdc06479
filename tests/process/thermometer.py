"""Lets a test choose the temperature of a site."""

WITH_THERMOMETER = """
import sys
from pathlib import Path
from agent.cli.main import main
from agent.daemon.hardware.machine_sensors import MachineSensors

def read(self):
    self.limited_c = float(Path({file!r}).read_text() or 0)

MachineSensors._read = read
sys.exit(main(sys.argv[1:]))
"""
PROFILE = """
schema = 1
name = "box"
title = "Box"
match.is_manual = true
thermal = { zones = ["box"], warn_c = 70, throttle_c = 80, stop_c = 90, hysteresis_c = 5 }
"""


def attach_thermometer(site, folder):
    """Have the site read its temperature from the file ``celsius``, and return the settings that it needs."""
    (folder / "profiles").mkdir()
    (folder / "profiles/box.toml").write_text(PROFILE)
    (folder / "celsius").write_text("40")
    (folder / "run.py").write_text(WITH_THERMOMETER.format(file=str(folder / "celsius")))
    site.script = (str(folder / "run.py"),)
    return f'[hardware]\nprofile = "box"\nprofiles_dir = "{folder / "profiles"}"\n'
