"""Reads reports of usage for ``Client.usage``."""

import argparse
import json
from collections.abc import Mapping
from datetime import date
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from agent.cli.models.gateway_request import gateway_response
from agent.cli.shared.client import Json, read_body
from agent.client import frames
from agent.client.progress import warn
from agent.features.applications.cli.usage import list_gaps, list_notes
from agent.features.applications.logic.answers import UsageReport
from agent.features.applications.logic.usage.sums import COLUMNS
from agent.foundation.errors import Unreachable
from agent.wire.usage_records import REPORT_BYTES_MAX

if TYPE_CHECKING:
    from pandas import DataFrame


def spell_parameters(options: Mapping[str, object]) -> dict[str, str]:
    """Return dates, lists and time zones as the text of a query."""
    parameters = {}
    for name, value in options.items():
        if isinstance(value, date):
            parameters[name] = value.strftime("%Y-%m" if name == "month" else "%Y-%m-%d")
        elif isinstance(value, list | tuple) and name == "by":
            parameters[name] = ",".join(map(str, value))
        elif value is not None:
            parameters[name] = str(value)
    return parameters


def read_own_usage(site: argparse.Namespace, parameters: Mapping[str, str]) -> Json:
    """Ask the gateway for the report of the client's token."""
    with gateway_response(site, f"/v2/usage?{urlencode(parameters)}", None, {}) as (response, _):
        report: Json = json.loads(read_body(response, REPORT_BYTES_MAX))
    return report


def usage_frame(decoded: Json, *, may_be_partial: bool) -> "DataFrame":
    """Return a report as a table, and warn of what the table does not show."""
    report = UsageReport.read(decoded)
    gaps = list(list_gaps(report))
    if gaps and not may_be_partial:
        raise Unreachable("the usage is incomplete", why="; ".join(gaps), mend="partial=True returns what is known")
    warn(*(f"atoll: {note}" for note in (*gaps, *list_notes(report))))
    rows = decoded.pop("rows")  # users get plain dictionaries
    return frames.table(rows, (*report.by, *COLUMNS), **decoded)
