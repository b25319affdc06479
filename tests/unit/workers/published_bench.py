"""A job from its code to the answers of its published model, in one process and without the sandbox."""

import json
import os
import runpy
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import numpy as np
import onnxruntime
import torch
from safetensors.torch import load_file

from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile
from agent.logic.serving.named.input_conversion import Message, read_question
from agent.logic.serving.named.model_names import names_of
from agent.logic.serving.request import parse_request
from agent.logic.training.export_verdict import verdict_of
from agent.logic.training.trainer_messages import (
    CheckRequest,
    EvaluateRequest,
    ExportRequest,
    InitialiseRequest,
    LoadRequest,
    LocalData,
    PrepareRequest,
    ServeRequest,
    TrainRequest,
)
from agent.workers.runtime.session import ModelSession
from agent.workers.runtime.tensors import array_of, write_answer
from agent.workers.training.answers import served_code
from agent.workers.training.trainer import CODE_PREFIX, Trainer
from tests.unit.workers.recipes_bench import JOB

HEAD = "import torch\nfrom torch import nn\nF = nn.functional\n"
PUBLISHING = replace(JOB, recipe="code", code=bytes(range(32)), publish="m", learning_rate=0.01)


def write_csv(path, rows):
    lines = [rows[0], *(["" if cell is None else str(cell) for cell in row.values()] for row in rows)]
    path.write_text("".join(",".join(line) + "\n" for line in lines))
    return path


class Published:
    """Trains for a round, and exports and checks the model as ``atoll job try`` does."""

    def __init__(self, folder, source, data, classes=None, holdout=0.3, job=PUBLISHING) -> None:
        self.folder, self.job = folder, job
        self.data = LocalData(str(data), holdout=holdout)
        (folder / "job.py").write_text(HEAD + source)
        self.bundle = CodeBundle(
            "job.py",
            (SourceFile("job.py", (HEAD + source).encode()),),
            classes=tuple(Classes(name, tuple(some)) for name, some in (classes or {}).items()),
            has_predict="def predict" in source,
        )
        (folder / "bundle").write_bytes(self.bundle.packed())
        self.file, self.parameters = folder / "work/model.onnx", folder / "work/1"
        self.site = self.trainer(self.data)
        self.request(self.site, InitialiseRequest("0"))
        self.request(self.site, TrainRequest(1, 5, "1"), folder / "work/0")
        self.evaluated = self.request(self.site, EvaluateRequest(), self.parameters)
        self.metrics = dict(self.evaluated.metrics)

    def trainer(self, data, name="work", *, is_loaded=True):
        (self.folder / name / f"{CODE_PREFIX}{os.getpid()}").mkdir(parents=True, exist_ok=True)
        trainer = Trainer(self.folder / name, threads=torch.get_num_threads())
        self.request(trainer, PrepareRequest(self.job, data), self.folder / "bundle")
        if is_loaded:
            trainer.answer(LoadRequest(), [])
            torch.use_deterministic_algorithms(mode=False)
        return trainer

    def request(self, trainer, request, *files: Path):
        with ExitStack() as stack:
            return trainer.answer(request, [stack.enter_context(file.open("rb")).fileno() for file in files])

    def publish(self, *, has_data=True, fallback=""):
        """Return the last verdict.

        Without data, the export and the check have only the columns that the site reports.
        """
        data = self.data if has_data else None
        reported = tuple(column for column in self.site._use.columns if column.name in self.site._use._reads[1])
        export = ExportRequest("model.onnx", columns=reported, fallback=fallback)
        self.written = self.request(self.trainer(data), export, self.parameters)
        self.request(self.trainer(data, "serving", is_loaded=False), ServeRequest("rows"), self.file)
        files = self.parameters, self.file, self.folder / "serving/rows"
        verdict = verdict_of(self.request(self.site if has_data else self.trainer(None), CheckRequest(), *files))
        if verdict.limits(fallback):
            return self.publish(has_data=has_data, fallback=verdict.fallback)
        self.signature = ModelSession(self.file.read_bytes(), "m", "1", ()).signature
        self.names = names_of(self.signature)
        return verdict

    def ask(self, body, content_type="application/json"):
        """Return the answer of a site that has imported the code anew."""
        code, session = (runpy.run_path(str(self.folder / "job.py")), onnxruntime.InferenceSession(self.file))

        def ask_code(fields):
            given = {field.name: field.content for field in fields}
            return served_code.reply(code.get, lambda step: step(), json.loads(given.pop("task")), **given)

        def ask_model(message):
            request, slot = parse_request(*message, self.signature), memoryview(bytearray(1 << 20))
            feeds = {tensor.spec.name: array_of(tensor, memoryview(message.body)) for tensor in request.inputs}
            found = [*map(np.asarray, session.run([output.spec.name for output in request.outputs], feeds))]
            length = write_answer(slot, request, found, model="m", version="1", served_by="")
            return Message(bytes(slot[: length.body_bytes]), length.json_bytes)

        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        sys.modules.pop("own_code", None)
        return read_question(body, content_type, self.signature).answer(ask_code, ask_model)

    def in_pytorch(self):
        """Return the code's names and its trained model, as its author would load them without Atoll."""
        code = runpy.run_path(str(self.folder / "job.py"))
        model = code["model"]().eval().requires_grad_(requires_grad=False)
        model.load_state_dict(load_file(self.parameters))
        return code, model
