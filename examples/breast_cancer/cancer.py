import torch
from torch import nn


def model():
    return nn.Sequential(nn.BatchNorm1d(30), nn.Linear(30, 32), nn.ReLU(), nn.Linear(32, 1), nn.Flatten(0))


def load(table):
    inputs = torch.stack([table[name] for name in table if name != "diagnosis"], 1)
    return inputs, table["diagnosis"].float()


def train(model, data):
    device = "cuda" if torch.cuda.is_available() else "cpu"
    inputs, labels = (part.to(device) for part in data)
    optimizer = torch.optim.AdamW(model.to(device).parameters(), lr=2e-3)
    for _ in range(5):
        for batch in torch.randperm(len(labels)).split(16):
            if len(batch) > 1:  # BatchNorm needs two rows
                optimizer.zero_grad()
                loss = nn.BCEWithLogitsLoss()(model(inputs[batch]), labels[batch])
                loss.backward()
                optimizer.step()


def evaluate(model, data):
    inputs, labels = data
    return {"logits": model(inputs), "targets": labels}
