"""Prometheus understands the alert rules and the dashboard, and each alert tells its fault from a healthy site."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.process

ROOT = Path(__file__).parents[3]
MONITORING = ROOT / "packaging/monitoring"
PROMTOOL = shutil.which("promtool")


def promtool(*arguments: str | Path) -> str:
    assert PROMTOOL, "make test-system fetches promtool from Debian's package prometheus"
    done = subprocess.run([PROMTOOL, *arguments], capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_each_alert_is_raised_by_its_fault_only() -> None:
    assert "SUCCESS" in promtool("test", "rules", MONITORING / "alerts_test.yaml")
    assert "1 rule files found" in promtool("check", "config", MONITORING / "prometheus.yaml")


def test_the_dashboards_expressions_are_valid(tmp_path: Path) -> None:
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    rules = [
        {"record": "panel", "labels": {"number": f"{number}"}, "expr": target["expr"].replace("$__rate_interval", "1m")}
        for number, target in enumerate(target for panel in panels for target in panel["targets"])
    ]
    file = tmp_path / "rules.yaml"
    file.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    assert f"{len(rules)} rules found" in promtool("check", "rules", file)
