"""Commands that control the agent: run, renew, drain, leave and stop."""

import argparse
import os
import sys
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING

from agent import __version__
from agent.cli.shared.config_lookup import admin_client, config_path, own_config
from agent.cli.shared.output import clean, print_json, utc
from agent.cli.shared.removal_warnings import holdings_of, print_unharmed, warn_of_site, warnings_of
from agent.cli.shared.unexpected_errors import explained
from agent.foundation.errors import Refused
from agent.wire.answers.health import Draining
from agent.wire.answers.status import Certificate

if TYPE_CHECKING:
    from agent.config.layers import Layers


def run(args: argparse.Namespace) -> int:
    """Run the agent until it is told to stop."""
    from agent.cli.shared.last_failure_file import forget_failure, keep_failure  # noqa: PLC0415 - for this verb
    from agent.cli.shared.service_user import adopt, become  # noqa: PLC0415 - the same
    from agent.config.layers import read_own  # noqa: PLC0415 - the same
    from agent.drivers.network import privileged_ports  # noqa: PLC0415 - the same
    from agent.drivers.system import memory_tuning  # noqa: PLC0415 - the same

    own = read_own(config_path(args))
    found = own.settings
    become(args, found)
    with memory_tuning.importing():
        from agent.config.stored_documents import StoredDocuments  # noqa: PLC0415 - cryptography
    stored = StoredDocuments(own)
    listen = stored.layers.settings.listen
    privileged_ports.keep_from_children(listen.data_port, listen.http_port, listen.grpc_port, listen.metrics_port)
    try:
        _check_trial(stored.layers)
        with _start_children():
            with memory_tuning.importing():
                memory_tuning.import_aiohttp_without_authorities()
                from agent.daemon.run import main as run_agent  # noqa: PLC0415 - the whole agent
            code = run_agent(stored, own_config(args))
    except Exception as error:
        keep_failure(found, explained(error))
        raise
    finally:
        adopt(found, config_path(args))
    if code == 0:
        forget_failure(found)
    return code


def _check_trial(layers: "Layers") -> None:
    from agent.drivers.system.installer_files import read_journal  # noqa: PLC0415 - only for ``run``
    from agent.wire.installer_messages import Phase  # noqa: PLC0415 - as above

    # The version that an installer returns to must start in any case.
    if read_journal(Path(sys.prefix)).phase in (Phase.SWITCHING, Phase.TRYING):
        from agent.cli.upgrades.steps import refuse_unprepared  # noqa: PLC0415 - only while the installer tries it

        refuse_unprepared(layers)


def _start_children() -> AbstractContextManager[None]:
    """Start the processes that every site has, so that they import their code while this one does."""
    from agent.drivers.processes.child_process import bare_environment  # noqa: PLC0415 - only for ``run``
    from agent.drivers.processes.early_start import started_early  # noqa: PLC0415 - the same
    from agent.wire.model_kinds import ONNX  # noqa: PLC0415 - the same

    os.umask(0o077)  # they inherit it
    return started_early(("agent.gateway", ONNX.worker), bare_environment())


def renew(args: argparse.Namespace) -> int:
    """Renew the certificate now, and print how long the new one is valid."""
    if args.site is None:
        answer = Certificate.read(admin_client(args).post("/1/renew"))
    else:
        from agent.cli.shared.site_questions import SiteAsker  # noqa: PLC0415 - loads cryptography
        from agent.wire.questions import NOTHING, RENEW  # noqa: PLC0415

        answer = SiteAsker(args, args.site).ask(RENEW, NOTHING)
        if answer.renewed_by == "this site itself":
            answer.renewed_by = args.site
    if args.json:
        print_json(answer)
    else:
        print(f"renewed by {clean(answer.renewed_by)}: good until {utc(answer.expires_at)}")
    return 0


def drain(args: argparse.Namespace) -> int:
    """Take no more work from other sites, after saying what stops and what goes on."""
    holdings = holdings_of(admin_client(args), "drain", name=args.site or "")
    for text in warnings_of(clean(args.site or "this site"), holdings):
        print(f"atoll: WARNING: {text}", file=sys.stderr)
    print_unharmed(args, holdings)
    answer = _set_draining(args, draining=True, keep=args.keep)
    is_kept = answer.is_kept
    if args.keep and not is_kept:
        raise Refused(
            f"{clean(args.site or 'this site')} is drained, but only until it restarts",
            why="its agent is older than 0.5",
            mend="drain it again after each restart, or upgrade it",
        )
    if args.json:
        print_json(answer)
    elif is_kept:
        print("draining: no new work from other sites until atoll undrain, also after a restart")
    else:
        print("draining: no new work from other sites until atoll undrain or a restart; --keep outlasts restarts")
    return 0


def undrain(args: argparse.Namespace) -> int:
    """Take work from other sites again."""
    answer = _set_draining(args, draining=False)
    if args.json:
        print_json(answer)
    else:
        print("accepting work from other sites again")
    return 0


def _set_draining(args: argparse.Namespace, *, draining: bool, keep: bool = False) -> Draining:
    if args.site is None:
        return Draining.read(admin_client(args).post("/1/draining", {"draining": draining, "keep": keep}))
    from agent.cli.shared.site_questions import SiteAsker  # noqa: PLC0415 - cryptography, for other sites
    from agent.wire.questions import DRAIN, NOTHING, UNDRAIN  # noqa: PLC0415

    asker = SiteAsker(args, args.site)
    return asker.ask(DRAIN, DRAIN.arguments(keep=keep)) if draining else asker.ask(UNDRAIN, NOTHING)


def leave(args: argparse.Namespace) -> int:
    """Say goodbye and stop; `atoll run` brings the site back under the same identity."""
    client = admin_client(args)
    warn_of_site(args, client, "this site")
    client.post("/1/leave")
    if not args.json:
        print("left: the other sites were told, and the agent is stopping")
    return 0


def stop(args: argparse.Namespace) -> int:
    """Stop the agent without goodbye, as a reboot would."""
    admin_client(args).post("/1/stop")
    if not args.json:
        print("the agent is stopping")
    return 0


def version(args: argparse.Namespace) -> int:
    """Print the version."""
    if args.json:
        print_json({"version": __version__})
    else:
        print(f"atoll {__version__}")
    return 0
