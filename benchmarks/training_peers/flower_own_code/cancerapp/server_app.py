"""The server: FedAvg over all sites."""

import os

from flwr.app import ArrayRecord, MetricRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from own_code_task import auc, model
from training_events import say

app = ServerApp()


def evaluate(number, arrays):
    found = auc(arrays.to_torch_state_dict(), os.environ["HELD_OUT"])
    say(round=number, accuracy=found)
    return MetricRecord({"auc": found})


@app.main()
def main(grid, context):
    strategy = FedAvg(fraction_evaluate=0.0, min_train_nodes=4, min_available_nodes=4)
    strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(model().state_dict()),
        evaluate_fn=evaluate,
        num_rounds=int(context.run_config["num-server-rounds"]),
    )
