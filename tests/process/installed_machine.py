"""A site as the Debian package installs it, which ``atoll upgrade`` can give another version."""

import threading
from pathlib import Path

from daemon_cluster import Daemon
from installed_agent import ServiceManager

from agent.config.read import load
from agent.drivers.system.installer_files import ORDER, folder_of_orders
from agent.installer.installer import Installer


class InstalledMachine:
    """A machine with an installed site: in place of systemd, it runs the agent and the installer."""

    def __init__(self, site: Daemon) -> None:
        self.site, self.root = site, site.folder / "opt"
        (self.root / "versions/0.1.0").mkdir(parents=True)
        (self.root / "current").symlink_to("versions/0.1.0")
        (self.root / "proven").symlink_to("current")
        site.script = (str(Path(__file__).with_name("installed_agent.py")), str(self.root))
        site.config.write_text(f"{site.config.read_text()}\n[upgrades]\nneeds_consent = false\n")
        self._manager = ServiceManager(self.root)
        self._crashes = 0
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._watch)

    def begin(self) -> None:
        self._thread.start()

    def end(self) -> None:
        self._is_over.set()
        self._thread.join()
        self._manager.close()

    def _watch(self) -> None:
        settings = load(self.site.config)
        order = folder_of_orders(settings.runtime_dir) / ORDER
        while not self._is_over.wait(0.1):
            if order.exists():
                Installer(settings, self.root, settings.identity_dir / "root.pem", self).run()

    def restart(self) -> None:
        self._crashes = 0
        if self.site.process is not None and self.site.process.poll() is None:
            self.site.stop()
        self.site.process = None
        self.site.start()

    def crashes(self) -> int:
        if self.site.process is not None and self.site.process.poll() is not None:
            self._crashes += 1
            self.site.process = None
            self.site.start()
        return self._crashes
