"""``atoll site rename``, ``move`` and ``consent``."""

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from agent.cli.shared.catalog_document_submission import find_body, load_signer, submit_bodies, unpack_body
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, NotFound, Refused, UsageError
from agent.wire.answers.moves import MoveConsent, MoveEffects, MovePlan, PendingMoves, Place
from agent.wire.answers.status import Report
from agent.wire.documents.site_move import MOVE, SiteMove, move_name
from agent.wire.questions import REPORT, SITE_MOVE

LOOK_S = 0.5
LOADING_S_MAX = 20.0
"""How long to wait for the site's models after its start; a model whose server is down never loads."""


def rename(args: argparse.Namespace) -> int:
    """Give a site another name."""
    return _order(args, {"name": args.name}, may_delete=False)


def move(args: argparse.Namespace) -> int:
    """Give a site another place, or cancel its waiting move."""
    given = vars(args)
    wanted = {key: given[key] for key in ("name", "region", "tier", "jurisdiction") if given[key] is not None}
    if args.cancel:
        if wanted or args.dry_run:
            raise UsageError("--cancel takes no new name or place, and no --dry-run")
        return _cancel(args, admin_client(args))
    return _order(args, wanted, may_delete=args.yes)


def _order(args: argparse.Namespace, wanted: Json, *, may_delete: bool) -> int:
    """Print the plan, order the move, and wait for it; 1 if the site has not made it yet."""
    client = admin_client(args)
    urgency = {"now": True} if args.now else {}  # an older agent refuses the key
    plan = MovePlan.read(client.post("/1/moves/plan", {"site": args.site, "force": args.force, **urgency, **wanted}))
    orders = [cast("SiteMove", unpack_body(body)) for body in plan.bodies]
    del plan.bodies
    _tell(args, f"{_place(plan.before)} -> {_place(plan.after)}", plan.notes, plan.deletes, plan.waits_for)
    state, last = ("planned", "nothing was changed") if orders else ("unchanged", "there is nothing to change")
    if orders and not args.dry_run:
        signer = load_signer(args)
        if plan.deletes and not may_delete:
            raise Refused("the move would delete files at the site", why="--dry-run lists them", mend="add --yes")
        submit_bodies(client, signer, orders)
        if not plan.waits_for:
            plan.waits_for = _wait(client, plan.site, orders[0], args.timeout)
            _tell(args, "", (), (), plan.waits_for)
        state, last = "done", f"done: {_place(plan.after)} is running"
        if plan.waits_for:
            state = "waiting"
            last = f"ordered: the site follows as soon as it can; `atoll site move {args.site} --cancel` withdraws it"
    _finish(args, last, plan | {"state": state})
    return int(state == "waiting")


def consent(args: argparse.Namespace) -> int:
    """Let an admin move this site to a jurisdiction, once."""
    told = MoveConsent.read(admin_client(args).post("/1/moves/consent", {"jurisdiction": args.jurisdiction}))
    _tell(args, "", told.notes, told.deletes, told.waits_for)
    _finish(args, f"an admin may move this site to {told.jurisdiction}, once", told)
    return 0


def _cancel(args: argparse.Namespace, client: AdminClient) -> int:
    for row in PendingMoves.read(client.get("/1/moves")).moves:
        if args.site in (row.site, row.before.name) and (
            order := find_body(client, SiteMove, MOVE, move_name(bytes.fromhex(row.site)))
        ):
            # Former names are looked up in the last order, so it must not keep a name that the site never had.
            cancelled = replace(order, is_active=False, site_name=row.before.name)
            submit_bodies(client, load_signer(args), [cancelled])
            _finish(args, f"cancelled: the move to {_place(row.after)}", row | {"state": "cancelled"})
            return 0
    raise NotFound(f"no move of {args.site} is waiting", mend="to undo a move that was made, move the site back")


def _wait(client: AdminClient, site: str, order: SiteMove, timeout_s: float) -> list[str]:
    """Return what the move still waits for when the time is up; nothing once the site serves in its new place."""
    until, reasons = monotonic_s() + timeout_s, ["it has not restarted yet"]
    while monotonic_s() < until:
        time.sleep(LOOK_S)
        try:
            if find_body(client, SiteMove, MOVE, order.name) != order:
                break
            former = [move.before.name for move in PendingMoves.read(client.get("/1/moves")).moves if move.site == site]
            path = f"/1/sites/{former[0] if former else order.site_name}"
            told = MoveEffects.read(client.post(f"{path}/{SITE_MOVE.name}"))
            reasons = list(told.waits_for) or ["it has not restarted yet"]
            if not former and told.moves == order.number and _is_serving(client, path):
                return []
        except AtollError as error:
            reasons = [str(error)]
    else:
        return reasons
    raise Refused("another order has replaced or cancelled this one", mend="`atoll get` shows it, and who signed it")


def _is_serving(client: AdminClient, path: str) -> bool:
    report = Report.read(client.post(f"{path}/{REPORT.name}"))
    is_loading = any(model.state == "loading" for model in report.models)
    return report.state != "starting" and (not is_loading or report.uptime_s > LOADING_S_MAX)


def _place(place: Place) -> str:
    return f"{place.name} ({place.region}, {place.tier}, {place.jurisdiction})"


def _tell(
    args: argparse.Namespace, title: str, notes: Sequence[str], deletes: Sequence[str], waits_for: Sequence[str]
) -> None:
    if args.json:
        return
    if title:
        print(clean(title))
    for word, texts in (("note", notes), ("deletes", deletes), ("waits", waits_for)):
        for text in texts:
            print(f"{word:9}{clean(text)}")
    sys.stdout.flush()


def _finish(args: argparse.Namespace, text: str, result: Json) -> None:
    if args.json:
        print_json(result)
    else:
        print(clean(text))
