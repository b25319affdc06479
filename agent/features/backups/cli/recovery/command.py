"""``atoll recover``: the order of its steps.

The site gets new keys, because only that shuts out whoever has the old machine. A temporary agent fetches the catalog
and the backups with them. What must never be undone comes from the site's witnesses when the real agent starts.
"""

import argparse
import asyncio
import json
import logging
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace

from agent.cli.shared.config_lookup import config_path
from agent.cli.shared.output import utc
from agent.cli.shared.service_user import adopt
from agent.cli.site.join import read_token
from agent.cli.site.new_site_files import (
    add_settings,
    announce_setting,
    keep_root_certificate,
    make_state_dir,
    planned_settings,
    require_stopped,
    start_or_advise,
)
from agent.cli.site.packaged_service import is_packaged, stop_service
from agent.cli.trust.log_files import open_root
from agent.config.read import parse
from agent.config.settings import SiteSettings
from agent.config.stored_documents import read_layers
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.store_queries import read_rows
from agent.daemon.temporary_agent import STRAGGLERS_S, meet_fleet, run_temporarily
from agent.drivers.system import keystore
from agent.drivers.system.file_descriptors import lock_folder
from agent.drivers.system.state_files import replace_file
from agent.features.backups.cli.recovery.backup_search import BackupSearch
from agent.features.backups.cli.recovery.database import add_mesh, opened
from agent.features.backups.cli.recovery.installation import (
    install_site,
    replace_lost_backup_key,
    restore_settings,
    restore_stores,
    stage_site,
)
from agent.features.backups.cli.recovery.losses import (
    describe_budgets,
    describe_database,
    describe_datasets,
    describe_jobs,
    describe_lost_disk,
    list_lost_models,
    read_recovered_settings,
)
from agent.features.backups.cli.recovery.report import Report, listed
from agent.features.backups.cli.recovery.root_admission import SPREAD_S, RootAdmission, require_fleet
from agent.features.backups.cli.recovery.root_signing import find_former_issuers, replace_admin_key, take_over_issuer
from agent.features.backups.cli.recovery.sources import Source, choose_secret, copy_own_state, find_owner
from agent.features.backups.cli.recovery.token_admission import admit_with_token, renew_with_token
from agent.features.backups.cli.recovery.workspace import Workspace
from agent.foundation.errors import ConfigError, Refused, UsageError
from agent.foundation.ids import short
from agent.logic.identity.certificates import Identity, RootKey, cluster_id
from agent.logic.identity.join_tokens import Token, decode_token


def recover(args: argparse.Namespace) -> int:
    """Bring the site back, and say what is lost."""
    logging.basicConfig(level=logging.CRITICAL)  # the temporary agent's warnings are about a site that is not ready
    recovery = Recovery(args)
    settings, config = recovery.workspace.settings, config_path(args)
    require_stopped(settings)
    if is_packaged(config):
        stop_service(waits=True)  # an agent without keys fails and restarts every second
    make_state_dir(settings)
    with _locked(settings):
        try:
            report = recovery.run()
        except OSError as error:
            mend = "check owner, permissions and free space there; then run the same command again"
            raise ConfigError(
                f"the site cannot be written to {settings.state_dir}", why=str(error), mend=mend
            ) from error
        finally:
            recovery.workspace.remove_copies()
            adopt(settings, config)
    report.show(as_json=args.json)
    start_or_advise(args, add_settings(config, announce_setting(args)))
    return 0


@contextmanager
def _locked(settings: SiteSettings) -> Iterator[None]:
    try:
        descriptor = lock_folder(settings.state_dir, is_shared=False)
    except BlockingIOError:
        what = f"an agent or another recovery uses {settings.state_dir}"
        raise Refused(what, mend="stop it, then run the command again") from None
    try:
        yield
    finally:
        if descriptor is not None:
            os.close(descriptor)


def _read_authority(args: argparse.Namespace) -> Token | RootKey:
    if (args.token is None) == (args.root_key is None):
        raise UsageError(
            "a recovery needs either a token or the root key",
            mend="at an issuer, run atoll token create --name NAME --recover; if none is left, give --root-key FILE",
        )
    place = (args.region, args.tier, args.jurisdiction)
    if any(place) and not (all(place) and args.root_key):
        raise UsageError("--region, --tier and --jurisdiction go only together, and with --root-key")
    return open_root(args) if args.token is None else decode_token(read_token(args.token))


def _read_settings(args: argparse.Namespace) -> SiteSettings:
    """The site may need the fleet's settings, such as a proxy, to reach the others."""
    planned = planned_settings(args)
    if not config_path(args).exists():
        return planned
    settings = read_layers(config_path(args)).settings
    return replace(settings, listen=planned.listen) if args.announce else settings


class Recovery:
    """One run of the command."""

    def __init__(self, args: argparse.Namespace) -> None:
        """Check the arguments; nothing is changed, and no token is spent."""
        self._args = args
        self._authority = authority = _read_authority(args)
        self.workspace = Workspace(_read_settings(args))
        owner = find_owner(self.workspace.settings)
        if isinstance(authority, Token):
            self._cluster, name = authority.root, authority.name
        else:
            self._cluster = cluster_id(authority.certificate)
            name = args.name or (owner.identity.claims.name if owner else "")
        if not name:
            raise UsageError("this machine does not know which site it was", mend="add --name NAME")
        if args.name not in (None, name):
            raise UsageError(f"the token is for {name}, not for {args.name}", mend="create one for that site")
        if owner and (owner.identity.claims.cluster, owner.identity.claims.name) != (self._cluster, name):
            which = " of another cluster" if owner.identity.claims.cluster != self._cluster else ""
            raise UsageError(
                f"this machine has the site {owner.identity.claims.name}{which}, and the recovery is for {name}",
                mend=f"recover that site, or move {self.workspace.settings.state_dir} away",
            )
        self._report = Report(name)
        self._search = BackupSearch(args, self.workspace, self._report)
        self._sources: list[Source] = []
        self._is_issuer = False
        self._has_fleet = False

    def run(self) -> Report:
        """Do all steps that an earlier attempt has left."""
        authority, workspace = self._authority, self.workspace
        if not workspace.report.exists():
            workspace.prepare(authority.token_id.hex() if isinstance(authority, Token) else self._report.name)
            own = copy_own_state(workspace)
            keys = None
            if isinstance(authority, Token) and own is not None and own.is_current:
                keys = renew_with_token(self._args, authority, workspace.settings)
            if keys is not None:
                workspace.remove()
                return Report(self._report.name, keys.site.hex(), kept=["everything; only the certificate is new"])
            self._sources = [own] if own else []
            self._search.open_given()
            self._join_fleet()
            self._stage()
        report = Report(**json.loads(workspace.report.read_bytes()))
        install_site(workspace, report)
        keep_root_certificate(keystore.load(workspace.settings.identity_dir).root, config_path(self._args))
        workspace.remove()
        return report

    def _join_fleet(self) -> None:
        """Get a certificate, and with it the catalog and the backups at other sites."""
        authority, args = self._authority, self._args
        if isinstance(authority, Token):
            self.workspace = admit_with_token(args, authority, self.workspace)
            run_temporarily(self.workspace.agent, lambda core: self._fetch(core, args.timeout))
            return
        backups = self._open_local_backups(authority.certificate)
        sources = [*self._sources, *backups]
        asyncio.run(add_mesh(self.workspace.agent.store_path, sources, self._cluster))
        timeout_s = args.timeout
        if sources and not asyncio.run(self._has_peers()):
            timeout_s = min(timeout_s, STRAGGLERS_S)  # a first site may have joined after the backup
        print("waiting for other sites, which call a lost hub's address every 30 s", file=sys.stderr)
        admission = RootAdmission(args, authority, self._report.name, self.workspace.agent)
        try:
            admission.admit([source.owner.identity for source in sources if source.owner], timeout_s)
        finally:
            if admission.is_key_revoked:
                self.workspace.remove()
        timeout_s = 0.0 if admission.is_alone else timeout_s
        run_temporarily(self.workspace.agent, lambda core: self._fetch(core, timeout_s), admission.renew)

    def _open_local_backups(self, root: bytes) -> list[Source]:
        """A new machine listens and calls as the backup says, unless it has settings of its own."""
        backups = self._search.open_local(root)
        if backups and not config_path(self._args).exists():
            former = parse(backups[0].settings, "the backup's settings")
            listen = replace(former.listen, announce=tuple(self._args.announce) or former.listen.announce)
            self.workspace = Workspace(replace(former, site=self.workspace.settings.site, listen=listen))
        return backups

    async def _has_peers(self) -> bool:
        async with opened(self.workspace.agent.store_path) as store:
            return bool(await read_rows(store, "SELECT 1 FROM peers LIMIT 1"))

    async def _fetch(self, core: Core, timeout_s: float) -> None:
        report, identity = self._report, core.site.identity
        if identity.claims.replaces:
            print(
                f"the cluster now refuses the former keys of {report.name}, also if a later step fails;"
                " the old machine can come back only with atoll recover and a new token",
                file=sys.stderr,
            )
        print(f"asking the cluster what it has of {report.name}", file=sys.stderr)
        attendance = await meet_fleet(core, timeout_s, report.name)
        require_fleet(core, attendance, is_forced=self._args.force)
        self._has_fleet = bool(attendance.answered)
        report.site = identity.site.hex()
        report.replaces = [site.hex() for site in identity.claims.replaces]
        report.unanswered = attendance.silent
        has_database = any(source.is_current for source in self._sources)
        if self._search.is_asked_for or not has_database:
            self._sources += await self._search.open_best(core, has_database=has_database)
        _require_same_site(identity, self._sources, is_chosen_file=self._search.is_single_file)
        if not self._sources and not report.replaces and not (self._args.without_backup or self._args.region):
            raise UsageError(
                f"the cluster has nothing of a site called {report.name}",
                mend="check the name; to begin with an empty site, add --without-backup",
            )
        report.lost += await list_lost_models(core, self.workspace.settings, self._sources)
        await describe_datasets(core, self.workspace.settings, self._sources, report)
        if all(source.origin for source in self._sources):  # else its own disk is left
            describe_jobs(core, self._sources, report)
        if self._args.without_backup:
            report.check.append(
                "if atoll backups list shows a backup from before the loss, a second recovery adds it within 90 days"
            )
        if report.unanswered:
            report.check.append(f"no response from {listed(report.unanswered)}, which may have later backups or models")
        await self._take_over_duties(core)

    async def _take_over_duties(self, core: Core) -> None:
        root, report = self._authority, self._report
        if isinstance(root, RootKey):
            self._is_issuer = await take_over_issuer(core, root)
            has_admin_key = any(source.has_admin_key() for source in self._sources)
            if not has_admin_key and (lost_admins := await replace_admin_key(core, root)):
                report.restored.append("an admin key: it is new, because all others were made on the lost machine")
                commands = "; ".join(f"atoll admin remove {short(admin)}" for admin in lost_admins)
                report.check.append(f"the former admin key stays valid until you remove it: {commands}")
            await asyncio.sleep(SPREAD_S)
        former_issuers = find_former_issuers(core)
        if self._is_issuer:
            report.restored.append(
                "its role as an issuer, with a new key; sites renew their certificates by themselves"
            )
        elif former_issuers:
            report.lost.append(f"its role as an issuer; with the root key: atoll issuer add {report.name}")
        if former_issuers:
            report.lost.append("its unused join tokens")
            commands = "; ".join(f"atoll issuer remove {short(key)}" for key in former_issuers)
            report.check.append(f"the former issuer key stays valid; once all sites have renewed, run: {commands}")

    def _stage(self) -> None:
        workspace, report, config = self.workspace, self._report, config_path(self._args)
        usable = self._leave_out_unwitnessed()
        all_backups = [source for source in usable if source.origin]
        report.backups = [{"made_at": backup.made_at, "from": backup.origin} for backup in all_backups]
        sources = [source for source in usable if not source.has_only_samples]
        backups = [source for source in sources if source.origin]
        stage_site(workspace, sources, is_issuer=self._is_issuer, has_fleet=self._has_fleet)
        describe_database(sources, report, has_fleet=self._has_fleet)
        restore_stores(workspace, all_backups, report)
        restore_settings(config, workspace.settings.state_dir, backups, report, is_new_disk=_is_new_disk(sources))
        report.check += add_settings(config, workspace.found_settings)
        replace_lost_backup_key(config, workspace, report)
        settings = read_recovered_settings(config, workspace)
        describe_budgets(settings, report)
        if sources == backups:
            describe_lost_disk(config, settings, backups, report)
        replace_file(workspace.report, json.dumps(asdict(report)).encode())

    def _leave_out_unwitnessed(self) -> list[Source]:
        """The agent reads one note at its witnesses, so it cannot learn the later revocations of any other backup."""
        current = [source.read_secret() for source in self._sources if source.is_current]
        covered = {choose_secret(self._sources), *current}
        usable = []
        for source in self._sources:
            if not source.origin or source.read_secret() in covered:
                usable.append(source)
            else:
                self._report.check.append(
                    f"the backup of {utc(source.made_at)} is from before the site joined anew, and was not used;"
                    " if no earlier recovery has added it, a second one does"
                )
        return usable


def _is_new_disk(sources: Sequence[Source]) -> bool:
    """Whether the machine has no site, or one that a recovery has begun after the newest backup."""
    own = next((source for source in sources if not source.origin), None)
    backup = next((source for source in sources if source.origin), None)
    if own is None or own.owner is None or backup is None or backup.owner is None:
        return own is None
    return backup.owner.identity.site in own.owner.identity.claims.replaces


def _require_same_site(identity: Identity, sources: Sequence[Source], *, is_chosen_file: bool) -> None:
    claims = identity.claims
    owners = [source.owner.identity for source in sources if source.owner]
    for former in owners:
        is_same = former.site in claims.replaces or former.claims.name in claims.names
        if former.claims.cluster != claims.cluster or (is_chosen_file and not is_same):
            raise UsageError(f"the backup is of another site, {former.claims.name}", mend=f"give one of {claims.name}")
        if (place := former.claims.jurisdiction) != claims.jurisdiction:
            raise Refused(
                f"the data of {claims.name} are from {place}, and its new certificate is for {claims.jurisdiction}",
                why="a recovery does not check the residency of these data",
                mend=f"use a token for {place}, and atoll site move afterwards; or choose another backup, or none",
            )
