"""The job of the manual's page on other frameworks, with data and the code that its reader brings."""

import numpy as np
import pandas as pd

from tests.tidy.examples import examples

LIGHTNING_MODULE = """import lightning, torch
class Classifier(lightning.LightningModule):
    def __init__(self, rate=0.5):
        super().__init__()
        self.save_hyperparameters()
        self.layer = torch.nn.Linear(2, 2)
    def forward(self, inputs):
        return self.layer(inputs)
    def training_step(self, batch, _):
        loss = torch.nn.functional.cross_entropy(self(batch[0]), batch[1])
        self.log("loss", loss)
        return loss
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.hparams.rate)
"""
FLOWER_APP = """import torch
from flwr.app import ArrayRecord, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.client import NumPyClient
class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
class FlowerClient(NumPyClient):
    def __init__(self, net, data):
        self.net, self.data = net, data
    def fit(self, parameters, config):
        self.net.load_state_dict(dict(zip(self.net.state_dict(), map(torch.tensor, parameters))))
        optimizer = torch.optim.SGD(self.net.parameters(), 0.5)
        for _ in range(20):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(self.net(self.data[0]), self.data[1]).backward()
            optimizer.step()
        return ArrayRecord(self.net.state_dict()).to_numpy_ndarrays(), len(self.data[1]), {}
app = ClientApp()
@app.train()
def train(message, context):
    client = FlowerClient(Net(), [*map(torch.tensor, context.state["rows"].to_numpy_ndarrays())])
    client.fit(message.content["arrays"].to_numpy_ndarrays(), {})
    return Message(RecordDict({"arrays": ArrayRecord(client.net.state_dict())}), reply_to=message)
"""
EXAMPLES = {
    "lightning": ("lightning==2.6.6", {"your_module.py": LIGHTNING_MODULE}),
    "scikit-learn": ("scikit-learn", {}),
    "NumPyClient": ("flwr==1.42.0", {"your_app.py": FLOWER_APP}),
    "ClientApp": ("flwr==1.42.0", {"your_app.py": FLOWER_APP}),
}
"""The package and the files of each, in the order of the page."""


def blocks(page):
    return [example.text for example in examples() if example.page == page and example.is_whole]


def patients():
    """Simulated rows, which a line separates."""
    rows = pd.DataFrame(np.random.default_rng(0).normal((55, 27), (15, 5), (1000, 2)), columns=["age", "bmi"])
    return rows.assign(ill=(rows["age"] + 3 * rows["bmi"] > 136).astype(int)).rename_axis("visit")


def write_job(folder, example, more=""):
    job, rows, *mains = blocks("docs/train/frameworks.md")
    (folder / "code").mkdir()
    main = dict(zip(EXAMPLES, mains, strict=True))[example]
    package, own_files = EXAMPLES[example]
    for name, text in {"rows.py": rows, "main.py": main, **own_files}.items():
        (folder / "code" / name).write_text(text)
    (folder / "job.toml").write_text(job.replace('["lightning"]', f'["{package}"]') + more)
    return folder / "job.toml"
