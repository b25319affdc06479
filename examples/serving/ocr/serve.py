"""Reads the lines of text in a picture.

RapidOCR prepares the pixels and decodes; its three models run as `det`, `cls`, `rec`.
"""

import numpy as np
from PIL.Image import Image
from rapidocr_onnxruntime import RapidOCR

reader = RapidOCR()


def answer(image: Image, models) -> list[str]:
    reader.text_det.infer = lambda x: [*models.det(x=x).values()]
    reader.text_cls.infer = lambda x: [*models.cls(x=x).values()]
    reader.text_rec.session = lambda x: [*models.rec(x=x).values()]
    lines, _ = reader(np.array(image.convert("RGB")))
    return [text for _, text, _ in lines or ()]
