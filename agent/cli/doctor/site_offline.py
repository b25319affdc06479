"""Checks of one site: its settings, files, certificate, ports and disk.

They work while the agent is down. The database is never opened here: a second connection to it is what
corrupts files with the SQLite of Debian 12; its first bytes tell enough.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from agent.cli.doctor.addresses import address_finding, ports_finding, proxy_finding, seeds_finding
from agent.cli.doctor.datasets import dataset_finding
from agent.cli.doctor.engine_check import EngineCheck
from agent.cli.doctor.findings import Finding, fine, fine_if, guarded, problem
from agent.cli.doctor.state_files import find_damage
from agent.cli.doctor.training_sandbox import compilers_finding, processes_finding
from agent.cli.doctor.upstream_check import UpstreamCheck
from agent.cli.shared.output import size
from agent.config.encryption import find_unencrypted
from agent.config.settings import SiteSettings
from agent.drivers.network.gateway_certificate import SERVED_DAYS_MIN, ServedCertificate
from agent.drivers.system.clock import wall
from agent.drivers.system.extras import site_advice
from agent.drivers.system.feature_registry import load_part
from agent.drivers.system.installed_packages import version_of
from agent.drivers.system.training_extensions import load_launcher
from agent.foundation.disk_space import FREE_BYTES_MIN, fills_up
from agent.foundation.magic_numbers import SQLITE
from agent.foundation.text_file_encoding import plain_pem
from agent.wire.worker_settings import CPU_SLOTS_MIN

MEMORY_BYTES_MIN = 128 << 20
"""A model worker takes 80 MiB before it has loaded a model."""
EXPIRY_WARNING_SHARE = 0.2
"""Certificates are renewed after a third of their life: a fifth left means that renewals fail."""
_HEADER_BYTES = 100
_APPLICATION_ID = slice(68, 72)
"""Offsets of SQLite's file format (sqlite.org/fileformat2.html, section 1.3)."""
_OUR_APPLICATION_ID = b"ATOL"


def site_findings(settings: SiteSettings, *, is_running: bool, config: Path | None = None) -> Iterator[Finding]:
    """Every finding about this site, the most basic first.

    ``config``: the file with these settings, for commands to type; None: the packaged one.
    """
    checks: dict[str, Callable[[], Finding]] = {
        "state folder": partial(_state_folder, settings),
        "disk space": partial(_disk, settings),
        "identity files": partial(_identity_files, settings),
        "certificate": partial(_certificate, settings, config),
        "root key": partial(_root_key, settings),
        "database": partial(_database, settings),
        "announced address": partial(address_finding, settings),
        "ports": partial(ports_finding, settings, is_running=is_running),
        "seeds": partial(seeds_finding, settings),
        "applications": partial(_applications, settings),
        "memory": partial(_memory, settings),
        "hardware profile": partial(_hardware, settings),
    }
    for name, check in checks.items():
        yield guarded(name, check)
    yield from find_damage(settings)
    if settings.network.proxy is not None:
        yield guarded("proxy", partial(proxy_finding, settings))
    for name, bound in settings.datasets.items():
        yield guarded(f"dataset {name}", partial(dataset_finding, name, bound, settings.samples_dir))
    if settings.training.launcher.command:
        yield guarded("launcher", partial(load_launcher(lambda launcher: launcher.check), settings))
    elif settings.training.code.processes > 1 or settings.training.code.nccl:
        yield guarded("training processes", partial(processes_finding, settings.training))
    if settings.training.code.compile:
        yield guarded("compilers", partial(compilers_finding, settings.training))
    if settings.tracing.collector is not None:
        yield guarded("tracing", partial(_tracing, settings))
    for name in settings.engines:
        yield guarded(f"engine {name}", partial(load_part(EngineCheck)().check, name, settings))
    for name, part in settings.upstreams.items():
        yield guarded(f"upstream {name}", partial(load_part(UpstreamCheck)().check, name, part))


def _state_folder(settings: SiteSettings) -> Finding:
    folder = settings.state_dir
    if not folder.is_dir():
        return problem(f"{folder} does not exist", "`atoll init` creates a cluster, `atoll join TOKEN` joins one")
    if os.statvfs(folder).f_flag & os.ST_RDONLY:
        return problem(
            f"the file system of {folder} is read-only",
            "Linux does that after disk errors (see dmesg). Check the disk, then remount it read-write",
        )
    found = folder.stat()
    usable = os.access(folder, os.R_OK | os.W_OK | os.X_OK)
    return fine_if(
        usable,
        f"{folder}, mode {found.st_mode & 0o777:04o}, user {found.st_uid}",
        "run this as root or as the agent's user",
    )


def _disk(settings: SiteSettings) -> Finding:
    folder = settings.state_dir
    while not folder.exists():
        folder = folder.parent
    usage = shutil.disk_usage(folder)
    evidence = f"{size(usage.free)} of {size(usage.total)} free at {folder}"
    if usage.free < FREE_BYTES_MIN:
        return problem(evidence, "free at least 1 GiB there")
    mend = "the disk is filling up: `atoll blobs list` shows how much space models take"
    return fine(evidence, mend if fills_up(usage.free, usage.total) else "")


def _identity_files(settings: SiteSettings) -> Finding:
    folder = settings.identity_dir
    if not folder.is_dir():
        return problem(
            f"{folder} does not exist: this machine is not a site yet",
            "`atoll init` creates a cluster, `atoll join TOKEN` joins one",
        )
    loose = [path for path in _inside(folder) if path.stat().st_mode & 0o077]
    if loose:
        return problem(
            f"others may read {', '.join(str(path) for path in loose[:4])}",
            f"chmod -R go= {folder}, and assume that other users have seen the keys",
        )
    count = sum(1 for path in _inside(folder) if path.is_file())
    return fine(f"{count} files in {folder}, readable by the owner only")


def _inside(folder: Path) -> Iterator[Path]:
    yield folder
    for path in sorted(folder.iterdir()):
        yield path
        if path.is_dir() and not path.is_symlink():
            yield from sorted(path.iterdir())


def _certificate(settings: SiteSettings, config: Path | None) -> Finding:
    from agent.drivers.system import keystore  # noqa: PLC0415 - cryptography, if it is installed
    from agent.logic.identity.expired_certificate_instructions import is_too_late, join_commands, token_command  # noqa: PLC0415 - as above

    identity = keystore.load(settings.identity_dir).identity
    now = wall()
    left_s = (identity.not_after - now).total_seconds()
    evidence = (
        f"{identity.claims.name} ({identity.claims.region}, {identity.claims.tier},"
        f" {identity.claims.jurisdiction}), valid {identity.not_before:%Y-%m-%d %H:%M} to"
        f" {identity.not_after:%Y-%m-%d %H:%M} UTC, the clock says {now:%Y-%m-%d %H:%M}"
    )
    if now < identity.not_before:
        return problem(evidence, "set this machine's clock")
    is_issuer = (settings.identity_dir / "issuer.key").exists()  # which certifies its own site
    if is_too_late(identity, now) and not is_issuer:
        return problem(
            f"{evidence}; it expired too long ago to be renewed",
            "set the clock if it is wrong; otherwise create a token at an issuer"
            f" ({token_command(identity.claims)}), then join again here"
            f" ({join_commands(config)})",
        )
    if left_s <= 0:
        return problem(
            evidence,
            "start the agent: it renews the certificate from any issuer it can reach; local inference keeps working",
        )
    return fine(
        evidence,
        "renewal is failing: check that an issuer is alive (`atoll members`), then run `atoll renew`"
        if left_s < EXPIRY_WARNING_SHARE * (identity.not_after - identity.begins_at).total_seconds()
        else "",
    )


def _root_key(settings: SiteSettings) -> Finding:
    from agent.drivers.system import keystore  # noqa: PLC0415 - cryptography, if it is installed

    path = settings.identity_dir / "operator" / "root.key"
    if not path.exists():
        return fine("not on this machine")
    if keystore.has_stored_passphrase(settings.identity_dir):
        return fine(f"{path} has its passphrase beside it, so this site admits no others until `atoll site add`")
    return fine(
        f"{path} is on this machine (encrypted)",
        "move it to offline media: whoever has it and its passphrase owns the cluster",
    )


def _database(settings: SiteSettings) -> Finding:
    path = settings.store_path
    if not path.exists():
        return fine(f"{path} does not exist yet")
    with path.open("rb") as file:
        header = file.read(_HEADER_BYTES)
    damaged = sorted(path.parent.glob(f"{path.name}.damaged-*"))
    if header and not (header.startswith(SQLITE) and header[_APPLICATION_ID] == _OUR_APPLICATION_ID):
        return problem(
            f"{path} is not an Atoll database",
            "move it away; the agent creates a new one and catches up from the other sites",
        )
    evidence = f"{path}, {size(path.stat().st_size)}"
    if damaged:
        return fine(
            f"{evidence}; quarantined as damaged: {', '.join(p.name for p in damaged[:4])}",
            "check this disk (smartctl, dmesg), then remove the damaged copies",
        )
    return fine(evidence)


def _applications(settings: SiteSettings) -> Finding:
    """Who can use the applications' ports. Only the agent knows whether any tokens exist."""
    listen = settings.listen
    where = f"{listen.http_host}:{listen.http_port}"
    if (refusal := find_unencrypted(settings)) is not None:
        return problem(f"{refusal.what}: {refusal.why}", refusal.mend)
    who = "whoever has a token" if listen.is_token_required else "whoever reaches it"
    if listen.is_local:
        needs = {"always": "with a token", "auto": "without a token until there are applications"}
        need = needs.get(listen.http_tokens, "without a token")
        who = f"programs of this machine, {need}"
    mends = []
    if not listen.is_local and not listen.is_token_required:
        mends.append('remove [listen] http_tokens = "never", and create tokens: atoll app token create')
    if listen.http_certificate is not None and listen.http_key is not None:
        from cryptography import x509  # noqa: PLC0415 - if it is installed

        ServedCertificate(listen.http_certificate, listen.http_key)
        chain = plain_pem(listen.http_certificate.read_bytes())
        left = x509.load_pem_x509_certificate(chain).not_valid_after_utc - wall()
        if left.total_seconds() < 0:
            mend = f"renew {listen.http_certificate}: the agent reloads it when it changes"
            evidence = f"the certificate at {where} expired {-left.days} days ago: applications refuse it"
            return problem(evidence, mend)
        who += f", over TLS with a certificate that expires in {left.days} days"
        if left.days < SERVED_DAYS_MIN:
            mends.append(f"renew {listen.http_certificate}: the agent reloads it when it changes")
    elif listen.plain_http and not listen.is_local:
        who += ", unencrypted as plain_http allows"
    return fine(f"{who}, at {where}", "; ".join(mends))


def _tracing(settings: SiteSettings) -> Finding:
    version = version_of("opentelemetry-exporter-otlp-proto-http")
    return fine_if(
        version is not None,
        f"spans go to {settings.tracing.collector}" if version else "no spans are sent: OpenTelemetry is not installed",
        f"{site_advice('tracing')}; or remove [tracing] collector",
    )


def _memory(settings: SiteSettings) -> Finding:
    import psutil  # noqa: PLC0415 - a missing package is one finding, not the end of the doctor

    memory = psutil.virtual_memory()
    count = settings.serving.slots or CPU_SLOTS_MIN
    slots = count * settings.serving.request_bytes_max
    evidence = f"{size(memory.available)} of {size(memory.total)} available; {count} slots may take {size(slots)}"
    if memory.available < MEMORY_BYTES_MIN:
        return problem(
            evidence,
            "stop other programs (`top -o %MEM` shows the largest), or lower sessions_bytes in [serving]:"
            " Linux kills processes when nothing is left",
        )
    if slots > memory.total // 2:
        return problem(evidence, "lower slots or request_bytes_max in [serving]: full slots would exhaust memory")
    return fine(evidence)


def _hardware(settings: SiteSettings) -> Finding:
    from agent.drivers.hardware.detect import detect_hardware  # noqa: PLC0415 - psutil, NVML

    found = detect_hardware(settings.hardware.profile, settings.hardware.profiles_dir)
    troubles = [
        *found.findings,
        *(
            f"{drift.name} {drift.found} is {drift.state}, expected {drift.expected}"
            for drift in found.drift
            if drift.state in ("older", "blocked")
        ),
    ]
    return fine(f"{found.profile}: {found.why}; {found.cores} cores, {', '.join(found.providers)}", "; ".join(troubles))
