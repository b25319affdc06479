"""``atoll reload`` and ``atoll restart``: bring changed settings into effect, here or at another site."""

import argparse
import time

from agent.cli.shared.config_lookup import admin_client, config_path
from agent.cli.shared.context_choice import chosen_context
from agent.cli.shared.local_site_reload import refresh_running_settings
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.reporting import note
from agent.cli.shared.site_questions import HERE, SiteAsker
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, NotFound, Refused, TooOld, Unreachable
from agent.wire.answers.status import Report
from agent.wire.questions import NOTHING, RELOAD, REPORT, RESTART, Answer, Arguments, Question

LOOK_S = 0.5
LOADING_S_MAX = 20.0
"""How long to wait for a site's models after its start; a model whose server is down never loads."""


def reload(args: argparse.Namespace) -> int:
    """Have a site read its settings again, and print what it has applied and what needs a restart."""
    postponed = _refresh_local_site(args)
    answer = _ask(args, RELOAD, NOTHING)
    if args.json:
        print_json(answer)
        return 0
    if answer.applied:
        print(f"applied: {clean(', '.join(answer.applied))}")
    if answer.needs_restart:
        command = f"atoll restart {args.site or ''}".strip()
        print(f"needs a restart ({command}): {clean(', '.join(answer.needs_restart))}")
    if not answer.applied and not answer.needs_restart and not postponed:
        print("nothing has changed")
    return 0


def restart(args: argparse.Namespace) -> int:
    """Restart a site, and wait until it is back."""
    _refresh_local_site(args)
    return restart_with_present_file(args)


def restart_with_present_file(args: argparse.Namespace) -> int:
    """As ``restart``, for a caller that has written the settings of a site of ``atoll serve``, and holds its lock."""
    began = monotonic_s()
    former = _ask(args, RESTART, RESTART.arguments(force=args.force, now=args.now)).boot_epoch
    report = _wait_until_back(args, former)
    took_s = monotonic_s() - began
    if args.json:
        print_json({"name": report.name, "state": report.state, "took_s": took_s})
    else:
        print(f"{clean(report.name)} is {clean(report.state)} again after {took_s:.1f} s")
    return 0


def _refresh_local_site(args: argparse.Namespace) -> list[str]:
    """A site of ``atoll serve`` reads a file that is made of the user's. Return the keys that cannot change now."""
    if args.site or args.socket or chosen_context(args):
        return []
    if postponed := refresh_running_settings(config_path(args)):
        note(f"atoll: only the next `atoll serve` uses {', '.join(postponed)}, unless its options say otherwise")
    return postponed


def _ask(args: argparse.Namespace, question: Question[Arguments, Answer], arguments: Arguments) -> Answer:
    try:
        return SiteAsker(args, args.site).ask(question, arguments)
    except AtollError as error:
        # The agent here may be older than this command, and then does not find the question.
        is_unknown_here = isinstance(error, NotFound) and not args.site
        if not (isinstance(error, TooOld) or is_unknown_here):
            if error.what.endswith("declines to answer"):
                raise Refused(f"{args.site} does not {question.name}", why=error.why) from None
            raise
        raise Refused(
            f"{args.site or 'the agent'} cannot {question.name} on request",
            why="it runs an older version of Atoll",
            mend="upgrade it, or run `systemctl restart atoll` there",
        ) from None


def _wait_until_back(args: argparse.Namespace, former: int) -> Report:
    """Return the report of the site's next run, once that run serves; ``former``: boot epoch of the run that ends."""
    client, until = admin_client(args), monotonic_s() + args.timeout
    why = "it still serves the requests that it has begun"
    while monotonic_s() < until:
        time.sleep(LOOK_S)
        try:
            report = Report.read(client.post(f"/1/sites/{args.site or HERE}/{REPORT.name}"))
        except AtollError as error:
            why = error.why or error.what
            continue
        if report.boot_epoch == former:
            continue
        is_loading = any(model.state == "loading" for model in report.models)
        if report.state != "starting" and (not is_loading or report.uptime_s > LOADING_S_MAX):
            return report
        why = "it is starting"
    raise Unreachable(
        f"{args.site or 'the site'} restarts, but is not back after {args.timeout:g} s",
        why=why,
        mend="look again with `atoll status`; `journalctl -u atoll` there says why a start fails",
    )
