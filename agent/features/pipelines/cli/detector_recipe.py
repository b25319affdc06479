"""Makes the code and the base of a job with ``recipe = "detector"``."""

import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from typing import Final

from agent.cli.jobs.code_recipes import DetectorRecipe
from agent.cli.jobs.replaced_version import ReplacedVersion
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.reporting import note
from agent.drivers.processes.converter_process import run_converter
from agent.features.language.cli.encoder_conversion import PACKAGES
from agent.features.language.cli.language_conversion import require_converter
from agent.features.pipelines.cli.pipeline_conversion import LABELS_SHOWN_MAX, fitting_tasks
from agent.foundation.errors import UsageError
from agent.logic.bundles.base_folder import FOLDER
from agent.logic.bundles.cell_values import OTHERS
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.logic.federation.job_spec import JobSpec
from agent.logic.serving.onnx.class_labels import labels_in

MAIN: Final = "detector.py"
CONVERTER: Final = "agent.features.pipelines.workers.export.detector_base"


class TransformersDetector(DetectorRecipe):
    """Fine-tunes a detector of transformers."""

    def make_bundle(self, spec: JobSpec, job_file: Path) -> CodeBundle:  # noqa: ARG002 - it names no file
        """Return the recipe's source, with the job's classes and settings."""
        source = (files("agent.features.pipelines") / "workers" / MAIN).read_bytes()
        classes = SourceFile("classes.json", json.dumps(spec.classes["labels"]).encode())
        arguments = {"epochs": spec.epochs, "batch": spec.batch, "learning_rate": spec.learning_rate}
        return replace(spec, arguments=arguments).bundle(MAIN, (classes, SourceFile(MAIN, source)))

    @contextmanager
    def prepare_base(self, spec: JobSpec, folder: Path) -> Iterator[Path]:
        """Give a copy of the detector's folder that has all the job's classes.

        Raises:
            UsageError: it is no detector that sites can serve, or this machine lacks a package.
        """
        what = f"{spec.base} cannot be the base of a detector"
        mend = "name an RT-DETR, D-FINE, DETR or YOLOS"
        if "object-detection" not in fitting_tasks(folder):
            why = "it has no config.json with an architecture like ...ForObjectDetection"
            raise UsageError(what, why=why, mend=mend)
        require_converter(folder, (*PACKAGES, "PIL"))
        classes = json.dumps([name for name in spec.classes["labels"] if name != OTHERS])
        with tempfile.TemporaryDirectory(prefix="atoll-detector-") as made:
            done = run_converter(CONVERTER, folder, classes, folder=made)
            if done.failure:
                raise UsageError(what, why=clean(done.reason), mend=mend)
            if added := json.loads(done.text):
                names = clean(abridged(added, LABELS_SHOWN_MAX))
                note(f"atoll: the base lacks these classes, so they begin untrained: {names}")
            yield Path(made)

    def find_lost_classes(self, code: CodeBundle, replaced: ReplacedVersion) -> list[str]:
        """Warn if the served version finds classes that the job's detector lacks."""
        if replaced.signature is None:
            return []
        config = next(json.loads(file.content) for file in code.files if file.path == f"{FOLDER}/config.json")
        kept = {*config.get("id2label", {}).values()}
        served = labels_in({key.removeprefix("box_"): text for key, text in replaced.signature.notes})
        if not (lost := [name for name in served.values() if name not in kept]):
            return []
        names = clean(abridged(lost, LABELS_SHOWN_MAX))
        advice = "use that model as base, or label and list them"
        return [f"the model will lack classes of {replaced.name}: {names}; {advice}"]
