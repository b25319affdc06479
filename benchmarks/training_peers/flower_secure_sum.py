"""The sum of ``secure_sum_task`` by Flower's SecAgg+; run it in Flower's environment with the number of values.

Default ranges, and every site is a neighbour of every other, as in Atoll. Messages are passed in memory. Prints JSON.
"""

import json
import statistics
import sys
from collections import Counter
from importlib import import_module
from time import process_time
from types import SimpleNamespace
from unittest.mock import MagicMock

from flwr.app import RecordDict
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from secure_sum_task import SITES, SURVIVORS, change_of, error_of, samples_of

client = import_module("flwr.client.mod.secure_aggregation.secaggplus_mod")
server = import_module("flwr.server.workflow.secure_aggregation.secaggplus_workflow")


class Grid:
    """Has each site answer in turn, and counts its CPU time and bytes. Node ids begin with 1."""

    def __init__(self, values: int) -> None:
        self.values = values
        self.states = {site: client.SecAggPlusState(nid=site + 1) for site in range(SITES)}
        self.cpu_s, self.sent, self.all_s = Counter(), Counter(), 0.0

    def send_and_receive(self, messages, **_):
        replies, entered = [], process_time()
        for message in messages:
            site = message.dst_node_id - 1
            given = dict(message.content.config_records[server.RECORD_KEY_CONFIGS])
            stage, more = given.pop(server.Key.STAGE), ()
            if stage == server.Stage.COLLECT_MASKED_VECTORS:
                if site not in SURVIVORS:
                    continue
                more = samples_of(site), ndarrays_to_parameters([change_of(site, self.values)])
            began = process_time()
            reply = getattr(client, f"_{stage}")(self.states[site], given, *more)
            self.cpu_s[site] += process_time() - began
            for value in reply.values():
                parts = value if isinstance(value, list) else [value]
                self.sent[site] += sum(len(part) for part in parts if isinstance(part, bytes))
            content = SimpleNamespace(config_records={server.RECORD_KEY_CONFIGS: reply})
            sender = SimpleNamespace(src_node_id=site + 1)
            replies.append(SimpleNamespace(content=content, metadata=sender, has_error=bool))
        self.all_s += process_time() - entered
        return replies


def main() -> None:
    grid, context = Grid(int(sys.argv[1])), MagicMock()
    server.Message, server.compat = SimpleNamespace, MagicMock()
    server.compat.fitins_to_recorddict = lambda *_: RecordDict()
    nodes = [(SimpleNamespace(node_id=site + 1), None) for site in range(SITES)]
    context.strategy.configure_fit.return_value = nodes
    context.strategy.aggregate_fit.return_value = None, {}
    flow, state = server.SecAggPlusWorkflow(SITES, SITES // 2 + 1), server.WorkflowState()
    began = process_time()
    for stage in ("setup", "share_keys", "collect_masked_vectors", "unmask"):
        assert getattr(flow, f"{stage}_stage")(grid, context, state)
    aggregator_s = process_time() - began - grid.all_s
    (mean,) = parameters_to_ndarrays(state.legacy_results[0][1].parameters)
    found = {
        "site_s": statistics.median(grid.cpu_s[site] for site in SURVIVORS),
        "aggregator_s": aggregator_s,
        "bytes": grid.sent[SURVIVORS[0]],
        "error": error_of(mean),
    }
    print(json.dumps(found))


if __name__ == "__main__":
    main()
