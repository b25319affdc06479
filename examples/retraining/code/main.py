"""Trains the tiny people detector further on a site's labelled frames."""

import torch
from network import HEIGHT, WIDTH, Detector, best_boxes, loss
from torch.nn import functional

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
CUT, BATCH = 128, 6
SCORE_MIN = 0.1
GAIN_MAX = 2.0
"""Training varies the brightness by this factor, so that bright sites do not undo what a dark one learns."""


class Model(Detector):
    """Leaves the boxes to ``predict``: ONNX and PyTorch order equal scores differently, which fails the export."""

    forward = Detector.grid


def example():
    """Lets a site without frames export the model."""
    return torch.zeros(1, 3, HEIGHT, WIDTH)


def resized(image):
    """Return a picture as the detector takes it, and the factors that scale its boxes alike."""
    scale = torch.tensor([WIDTH / image.shape[2], HEIGHT / image.shape[1]] * 2)
    return functional.interpolate(image[None].float(), (HEIGHT, WIDTH), mode="bilinear")[0], scale


def load(table):
    """Frames are decoded when they are needed, so they need not all fit into memory."""
    return table.dataset()


def sample(frames, row):
    """Return one frame and its boxes at the detector's size."""
    image, target = frames[row]
    image, scale = resized(image)
    return image, target["boxes"] * scale


def cut(image, boxes):
    """Return a small square of a frame with its boxes; two of three are near a person."""
    size = torch.tensor([WIDTH, HEIGHT])
    is_near = len(boxes) and torch.randint(3, ())
    point = boxes[torch.randint(len(boxes), ())].view(2, 2).mean(0) if is_near else torch.rand(2) * size
    left, top = (point - CUT * (0.25 + torch.rand(2) / 2)).clamp(min=0).minimum(size - CUT).int().tolist()
    boxes = boxes - torch.tensor([left, top] * 2)
    return image[:, top : top + CUT, left : left + CUT], boxes[((boxes[:, 2:] > 0) & (boxes[:, :2] < CUT)).all(1)]


def train(model, frames, steps=60, rate=0.003):
    """Take some steps on squares of random frames."""
    model.to(DEVICE)
    model.eval()  # BatchNorm keeps its statistics: the mean of a dark and a bright site's would fit neither
    optimizer = torch.optim.Adam(model.parameters(), rate)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)
    for row in torch.randint(len(frames), (steps,)).tolist():
        frame = sample(frames, row)
        images, boxes = zip(*(cut(*frame) for _ in range(BATCH)), strict=True)
        optimizer.zero_grad()
        gain = GAIN_MAX ** (2 * torch.rand(BATCH, 1, 1, 1) - 1)
        grid = model((torch.stack(images) * gain).clamp(max=255).to(DEVICE))
        loss(grid.cpu(), boxes).backward()  # a loop over boxes, which a GPU would not speed up
        optimizer.step()
        schedule.step()


def evaluate(model, frames):
    """The mean loss on the held-out frames."""
    model.to(DEVICE)
    samples = (sample(frames, row) for row in range(len(frames)))
    losses = [loss(model(image[None].to(DEVICE)).cpu(), [boxes]) for image, boxes in samples]
    return {"loss": torch.stack(losses).mean().item()}


def predict(model, inputs):
    """Boxes in each picture's own pixels."""
    images, scales = zip(*map(resized, inputs["image"]), strict=True)
    found = [rows[rows[:, 4] > SCORE_MIN] for rows in best_boxes(model(torch.stack(images)))]
    return {
        "boxes": [rows[:, :4] / scale for rows, scale in zip(found, scales, strict=True)],
        "scores": [rows[:, 4] for rows in found],
        "labels": [["person"] * len(rows) for rows in found],
    }
