"""``packaging/debian/postinst``: what it starts. ``test_package_process.py`` installs the whole package."""

import subprocess
from pathlib import Path

PROGRAMS = ("systemctl", "systemd-sysusers", "systemd-tmpfiles", "deb-systemd-helper")


def test_a_site_starts_again_when_its_package_comes_back_and_an_upgrade_starts_no_stopped_one(tmp_path: Path) -> None:
    opt, systemd, log = (tmp_path / name for name in ("opt", "systemd", "log"))
    text = (Path(__file__).parents[2] / "packaging/debian/postinst").read_text()
    for place, stand_in in (("/opt/atoll", opt), ("/run/systemd/system", systemd)):
        text = text.replace(place, str(stand_in))
    for name in PROGRAMS:
        (tmp_path / name).write_text(f'#!/bin/sh\necho {name} "$@" >> {log}\n')
        (tmp_path / name).chmod(0o755)
    program = opt / "versions/1.0/bin/atoll"
    program.parent.mkdir(parents=True)
    program.touch(0o755)
    systemd.mkdir()

    def configured(*words: str) -> str:
        log.unlink(missing_ok=True)
        script = text.replace("@VERSION@", "1.0")
        path = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
        subprocess.run(["sh", "-c", script, "postinst", *words], env=path, check=True)
        return log.read_text()

    starts, restarts = "systemctl start --no-block atoll.service", "systemctl try-restart"
    for version in ("", "0.9"):  # dpkg names a version that was removed, too
        (opt / "proven").unlink(missing_ok=True)
        assert starts in configured("configure", version)
    told = configured("configure", "0.9")
    assert starts not in told
    assert restarts in told
