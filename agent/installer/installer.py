"""Carries out the agent's order, and watches over the new version until the site is healthy.

Files of the agent are opened with the rights of its user, so that no link or device that it puts there is followed
with those of root.
"""

import json
import logging
import os
import platform
import stat
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, Protocol, assert_never

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from agent.config.settings import SiteSettings
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.drivers.system.installer_files import HEALTH, ORDER, folder_of_orders
from agent.drivers.system.short_process import run_process
from agent.foundation.errors import AtollError, Corruption, Refused
from agent.foundation.state_entries import StateFile
from agent.foundation.text_file_encoding import plain_pem
from agent.installer.order_check import Package, check_order, remember_removed
from agent.installer.version_folders import VersionFolders
from agent.logic.identity.certificates import read_passport, site_id
from agent.logic.upgrades.release_rollout import release_id
from agent.logic.upgrades.version_switch import (
    KeepOnly,
    Observed,
    Restart,
    RollbackOrdered,
    SetSymlink,
    Started,
    StoreJournal,
    SwitchEffect,
    Unpacked,
    VersionSwitch,
)
from agent.wire.catalog_documents import Release
from agent.wire.documents.kinds import BODIES
from agent.wire.installer_messages import ORDER_BYTES_MAX, ORDER_S_MAX, REASON_CHARS_MAX, InstallerOrder, Phase
from agent.wire.membership_records import CertificateChain
from agent.wire.messagepack_codec import unpack

UNIT = "atoll.service"
SYSTEMCTL = "/usr/bin/systemctl"
SYSTEMCTL_S_MAX = 300.0
"""None of the calls waits for the agent, and systemctl itself gives up on systemd sooner."""
LOOK_S = 1.0
HEALTH_BYTES_MAX = 4096
IDENTITY_BYTES_MAX = 64 << 10
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
TAKEN = "order.taken"
"""The order while it is carried out. Whoever is killed finds it at the next start."""
_log = logging.getLogger("atoll.installer")


class Service(Protocol):
    """What runs the agent: systemd, or a test in its place."""

    def restart(self) -> None:
        """Stop the agent gently and start it again, without waiting for it."""
        ...

    def crashes(self) -> int:
        """How often it was started again because it had failed, since ``restart``."""
        ...


class SystemdUnit:
    """The agent's unit."""

    def restart(self) -> None:
        """See ``Service``."""
        run_process([SYSTEMCTL, "reset-failed", UNIT], SYSTEMCTL_S_MAX)
        if reason := run_process([SYSTEMCTL, "--no-block", "restart", UNIT], SYSTEMCTL_S_MAX).reason:
            raise AtollError(f"systemd does not restart {UNIT}", why=reason, mend=f"see systemctl status {UNIT}")

    def crashes(self) -> int:
        """See ``Service``."""
        text = run_process([SYSTEMCTL, "show", "--property=NRestarts", "--value", UNIT], SYSTEMCTL_S_MAX).text.strip()
        return int(text) if text.isdigit() else 0


class Installer:
    """Runs the ``VersionSwitch`` until no change is under way."""

    def __init__(
        self,
        settings: SiteSettings,
        root: Path,
        certificate: Path,
        service: Service,
        switch: type[VersionSwitch] = VersionSwitch,
    ) -> None:
        """``root``: the folder with all versions; ``certificate``: the cluster's root certificate, in root's file."""
        self._settings, self._certificate, self._service = settings, certificate, service
        self._folders = VersionFolders(root)
        self._machine = switch(self._folders.journal())
        self._orders = folder_of_orders(settings.runtime_dir)
        owner = settings.state_dir.stat()
        self._user = owner.st_uid, owner.st_gid

    def run(self) -> None:
        """Finish what was interrupted, then carry out the order, if there is one."""
        self._folders.store(StoreJournal(self._machine.journal))  # the agent reads it
        self._carry_out(self._machine.step(Started(), monotonic_s()))
        self._watch()
        if self._machine.journal.left_s:
            self._look()  # after a boot, this renews the time in which the agent may give the version up
        taken = self._orders / TAKEN
        # Whatever it is: systemd starts the installer again as long as it is there.
        with suppress(OSError), self._rights_of_agent():
            (self._orders / ORDER).rename(taken)
        if data := self._read_order(taken):
            self._carry_out_order(data)
        with suppress(OSError), self._rights_of_agent():
            taken.unlink()
        self._watch()
        # systemd starts the installer again for the next order, and it goes on here afterwards.
        while self._machine.is_observing and not self._has_order():
            self._look()

    def _has_order(self) -> bool:
        with self._rights_of_agent():
            return os.path.lexists(self._orders / ORDER)

    def _read_order(self, taken: Path) -> bytes:
        """The order, perhaps of a start that was killed meanwhile; empty if the agent no longer waits for it."""
        with suppress(OSError), self._rights_of_agent():
            if wall_s() - taken.lstat().st_mtime > ORDER_S_MAX:
                return b""
        return self._read_as_agent(taken, ORDER_BYTES_MAX)

    def _watch(self) -> None:
        """Wait until the site is healthy, or the former version is back."""
        while not self._machine.journal.is_settled:
            self._look()

    def _look(self) -> None:
        """Tell the machine how the site is, and pause if it wants to hear more."""
        seen = Observed(self._why_unhealthy(), self._service.crashes(), int(wall_s()), _read_boot_id())
        self._carry_out(self._machine.step(seen, monotonic_s()))
        if self._machine.is_observing or not self._machine.journal.is_settled:
            time.sleep(LOOK_S)

    def _why_unhealthy(self) -> str:
        """What the site lacks with the new version, as it says; empty if it is healthy."""
        text = self._read_as_agent(self._orders / HEALTH, HEALTH_BYTES_MAX).decode(errors="replace")
        attempt, _, why = text.partition(" ")
        if attempt == self._machine.journal.attempt.hex():
            return why
        data = self._read_as_agent(self._settings.state_dir / StateFile.LAST_FAILURE, HEALTH_BYTES_MAX)
        with suppress(ValueError, KeyError, TypeError):
            return str(json.loads(data)["text"])[:REASON_CHARS_MAX]
        return "it has not reported"

    def _carry_out(self, effects: Sequence[SwitchEffect]) -> None:
        for effect in effects:
            match effect:
                case StoreJournal(journal):
                    why = f": {journal.reason}" if journal.reason else ""
                    _log.info("version %s: %s%s", journal.version, journal.phase.name.lower(), why)
                    self._folders.store(effect)
                case SetSymlink():
                    self._folders.link(effect)
                case Restart():
                    self._service.restart()
                case KeepOnly():
                    self._folders.keep_only(effect)
                case _:
                    assert_never(effect)

    # --- the order -------------------------------------------------------------------------------
    def _carry_out_order(self, data: bytes) -> None:
        try:
            order = unpack(InstallerOrder, data, ORDER_BYTES_MAX)
            present, journal, root = (self._folders.present, self._machine.journal, self._root_certificate())
            name, *aliases = self._site_names(root)
            checked = check_order(
                order,
                root=root,
                site=name,
                aliases=aliases,
                journal=journal,
                present=present,
                machine=platform.machine(),
                wall_s=wall_s(),
                only=self._settings.upgrades.only,
            )
            if isinstance(checked, Package):
                self._unpack(checked)
        except (AtollError, OSError) as error:
            _log.error("the order is refused: %s", error)
            self._refuse(data, str(error))
            return
        if checked is None:
            return
        self._machine.journal = remember_removed(journal, order)
        event: RollbackOrdered | Unpacked
        if isinstance(checked, Package):
            release = checked.release
            event = Unpacked(
                release_id(release), release.version, present, checked.signed_ms, release.rollout.observe_s
            )
        else:
            event = checked
        self._carry_out(self._machine.step(event, monotonic_s()))

    def _refuse(self, data: bytes, reason: str) -> None:
        """Tell the agent why, so that the rollout stops."""
        with suppress(AtollError):
            release = BODIES.unpack(unpack(InstallerOrder, data, ORDER_BYTES_MAX).document.body)
            if isinstance(release, Release):
                journal = replace(
                    self._machine.journal,
                    attempt=release_id(release),
                    phase=Phase.REFUSED,
                    reason=reason[:REASON_CHARS_MAX],
                )
                self._machine.journal = journal  # it goes on counting the crashes of the present version
                self._folders.store(StoreJournal(journal))

    def _root_certificate(self) -> bytes:
        try:
            certificate = x509.load_pem_x509_certificate(plain_pem(self._certificate.read_bytes()))
        except (OSError, ValueError) as error:
            raise Refused(
                "root does not know the cluster's root certificate",
                why=str(error),
                mend=f"as root: cp {self._settings.identity_dir / 'root.pem'} {self._certificate}",
            ) from None
        return certificate.public_bytes(Encoding.DER)

    def _site_names(self, root: bytes) -> tuple[str, ...]:
        """This site's name and aliases, from the certificate of its key; an empty name if that is not valid.

        The agent has the certificates of other sites too, but not their keys.
        """
        folder = self._settings.identity_dir
        chain = self._read_as_agent(folder / "chain.pem", IDENTITY_BYTES_MAX)
        secret = self._read_as_agent(folder / "site.key", IDENTITY_BYTES_MAX)
        with suppress(AtollError, ValueError, TypeError):
            certificates = x509.load_pem_x509_certificates(plain_pem(chain))
            passport = CertificateChain(tuple(certificate.public_bytes(Encoding.DER) for certificate in certificates))
            identity = read_passport(passport, root)
            key = load_pem_private_key(plain_pem(secret), None)
            if isinstance(key, Ed25519PrivateKey) and site_id(key.public_key()) == identity.site:
                return identity.claims.names
        return ("",)

    def _unpack(self, package: Package) -> None:
        """Copy the package to where the agent cannot change it, checking each piece, and unpack it."""
        manifest, place = package.manifest, self._settings.blobs_dir / "data" / package.digest.hex()
        with self._rights_of_agent():
            source = _open_plain_file(place)
        copy = self._folders.root / ".package"
        copy.unlink(missing_ok=True)
        self._folders.require_room(manifest.bytes)
        try:
            with source, copy.open("x+b") as target:
                for index in range(len(manifest.chunks)):
                    piece = source.read(manifest.length(index))
                    if not manifest.is_chunk(index, piece):
                        raise Corruption("the package is not the one that was signed")
                    target.write(piece)
                self._folders.unpack(target, package.release.version)
        finally:
            copy.unlink(missing_ok=True)

    # --- files of the agent ----------------------------------------------------------------------
    def _read_as_agent(self, path: Path, bytes_max: int) -> bytes:
        """Read a file of the agent; empty if it is missing, too long, or no plain file."""
        try:
            with self._rights_of_agent(), _open_plain_file(path) as file:
                data = file.read(bytes_max + 1)
        except OSError:
            return b""
        return data if len(data) <= bytes_max else b""

    @contextmanager
    def _rights_of_agent(self) -> Iterator[None]:
        """Open and remove files as the agent's user, so that this process gives that user no further access."""
        if os.geteuid() != 0 or self._user[0] == 0:
            yield
            return
        groups = os.getgroups()
        os.setgroups([])
        os.setegid(self._user[1])
        os.seteuid(self._user[0])
        try:
            yield
        finally:
            os.seteuid(0)
            os.setegid(0)
            os.setgroups(groups)


def _read_boot_id() -> str:
    try:
        return BOOT_ID.read_text(encoding="ascii").strip()
    except OSError:
        return ""


def _open_plain_file(path: Path) -> BinaryIO:
    """Open a plain file without waiting for a writer, as a named pipe would."""
    file = os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC), "rb")
    if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
        file.close()
        raise OSError(f"{path} is no plain file")
    return file
