"""Finds titles, texts, figures and tables on a page, and draws boxes around them."""

import numpy as np
from PIL import ImageDraw
from PIL.Image import Image

LABELS = (
    "text",
    "title",
    "figure",
    "figure caption",
    "table",
    "table caption",
    "header",
    "footer",
    "reference",
    "equation",
)
HEIGHT, WIDTH = 800, 608
STRIDES = (8, 16, 32, 64)
SCORE_MIN, OVERLAP_MAX = 0.5, 0.4


def answer(image: Image, models) -> Image:
    page = image.convert("RGB")
    pixels = np.asarray(page.resize((WIDTH, HEIGHT)), np.float32) / 255
    pixels = (pixels - (0.485, 0.456, 0.406)) / (0.229, 0.224, 0.225)
    found = [output[0] for output in models.layout(image=pixels.transpose(2, 0, 1)[None]).values()]
    draw = ImageDraw.Draw(page)
    for label, score, box in strongest(np.concatenate(found[:4]), decoded(found[4:])):
        sides = box * np.tile((page.width / WIDTH, page.height / HEIGHT), 2)
        draw.rectangle([*sides], outline="red", width=3)
        draw.text(sides[:2] - (0, 14), f"{LABELS[label]} {score:.0%}", fill="red")
    return page


def decoded(outputs):
    """Boxes of all cells of the four grids: each side's distance from the cell is a distribution over 0 to 7 cells."""
    boxes = []
    for stride, sides in zip(STRIDES, outputs, strict=True):
        shares = np.exp(sides.reshape(-1, 4, 8))
        shares /= shares.sum(-1, keepdims=True)
        rows, columns = np.mgrid[: -(-HEIGHT // stride), : -(-WIDTH // stride)] + 0.5
        centers = np.stack([columns, rows] * 2, -1).reshape(-1, 4)
        boxes.append((centers + shares @ np.arange(8) * (-1, -1, 1, 1)) * stride)
    return np.concatenate(boxes)


def strongest(scores, boxes):
    """Yield the best box of each object, in order of confidence."""
    labels, scores = scores.argmax(1), scores.max(1)
    order = [index for index in np.argsort(-scores) if scores[index] > SCORE_MIN]
    while order:
        best, *order = order
        yield labels[best], scores[best], boxes[best]
        order = [index for index in order if overlap(boxes[best], boxes[index]) < OVERLAP_MAX]


def overlap(a, b):
    """Intersection over union."""
    sides = np.clip(np.minimum(a, b)[2:] - np.maximum(a, b)[:2], 0, None)
    areas = [np.prod(box[2:] - box[:2]) for box in (a, b)]
    return sides.prod() / (sum(areas) - sides.prod())
