"""How exactly 1,000 applications get their daily quotas among 1,000 sites (simulated).

Run: make bench-limits

The real allowances and coordinators exchange their packed messages for one day of virtual time. The network, the
membership and the store of usage are modelled. Messages take 5 to 50 ms, and 2 % are lost. A tenth of the sites is
metered, and a tenth is idle. Every two hours, a tenth of the sites is cut off for ten minutes together with one of the
eight coordinators. In between, a coordinator and ten other sites are killed and started again.

Quotas range from about 300 to 9,300 requests. Half of them count tokens: a request holds 1,000, and takes 1 to 1,000.
Such small quotas are the hard case, because errors come in whole requests. Each application wants 1.2 to 2 times its
quota, at 1, 3, 30 or 300 sites, but at no more than one for every ten requests of its quota. Its sites have weights by
Zipf's law, and the busiest changes every three hours.

Bytes are those of the messages, without HTTP and TLS. They leave out the questions of a recount, which every site
answers when a coordinator is new. Requests are minutes apart here, so no two share a report.
"""

import statistics

import harness  # noqa: F401 - finds the agent
from report import publish, row

from agent.simulation.limits_day import run_day


def main() -> None:
    """Measure and publish."""
    day = run_day(sites=1000, applications=1000, smallest_requests=300, seed=101)
    errors = [100 * error for error in day.errors]
    rows = [
        row("most that an application got beyond its quota", max(0, *errors), "%", 2),
        row("most that an application lacked of its quota", abs(min(0, *errors)), "%", 2),
        row("mean distance from the quota", statistics.mean(map(abs, errors)), "%"),
        row("requests that were answered", day.requests),
        row("reports", day.reports),
        row("bytes of all messages, for each report", day.sent_bytes / day.reports, "B"),
        row("sent by the 100 idle sites", day.idle_bytes, "B", 0),
    ]
    publish("limits", {"": rows})


if __name__ == "__main__":
    main()
