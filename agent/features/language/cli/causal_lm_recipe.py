"""Makes the code of a job with ``recipe = "causal-lm"``, and checks its base and its shared dataset."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

from agent.cli.jobs.code_recipes import CausalLmRecipe
from agent.cli.models.folder_files import read_json
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.text_files import read_text
from agent.features.language.logic.decoder_architectures import ARCHITECTURES
from agent.foundation.errors import UsageError
from agent.logic.bundles.base_folder import FOLDER, VOCABULARY
from agent.logic.bundles.code_bundle import BUNDLE_BYTES_MAX, CodeBundle, SourceFile
from agent.logic.datasets.index import TOKENS
from agent.logic.federation.job_spec import JobSpec
from agent.logic.federation.job_spec_causal_lm_keys import COLUMN_KEYS
from agent.wire.model_kinds import LANGUAGE

PACKAGE: Final = "causal_lm"
MAIN: Final = '''"""Atoll's recipe causal-lm, with the settings of this job."""

import json
from pathlib import Path

from causal_lm.recipe import Recipe

recipe = Recipe(json.loads(Path("settings.json").read_bytes()))
tokenizer = recipe.tokenizer
model, load, evaluate = recipe.model, recipe.load, recipe.evaluate


def train(model, data, run):
    recipe.train(model, data, run)
'''
USUAL_COLUMNS: Final = {"text": "text", "messages": "messages", "tokens": "tokens", "input_ids": "tokens"}
"""What a column of this name holds."""
COLUMNS_SHOWN_MAX: Final = 20


class TransformersCausalLm(CausalLmRecipe):
    """Trains a causal language model of transformers."""

    def make_bundle(self, spec: JobSpec, job_file: Path) -> CodeBundle:
        """Return the recipe's source, with the job's settings."""
        settings: dict[str, Any] = spec.arguments | {
            "learning_rate": spec.learning_rate,
            "columns": _wanted_columns(spec),
        }
        if template := settings["chat_template"]:
            settings["chat_template"] = read_text(job_file.parent / template, BUNDLE_BYTES_MAX)
        package = files("agent.features.language") / "workers" / PACKAGE
        modules = sorted(module.name for module in package.iterdir() if module.name.endswith(".py"))
        if not settings["lora_rank"]:
            modules.remove("lora.py")  # it imports peft, which the job does not bring
        sources = (
            *(SourceFile(f"{PACKAGE}/{name}", (package / name).read_bytes()) for name in modules),
            SourceFile("main.py", MAIN.encode()),
            SourceFile("settings.json", json.dumps(settings, indent=2).encode()),
        )
        return replace(spec, arguments={}).bundle("main.py", sources)

    def needs_weights(self, spec: JobSpec) -> bool:
        """See ``CodeRecipe``."""
        return not spec.arguments["from_scratch"]

    @contextmanager
    def prepare_base(self, spec: JobSpec, folder: Path) -> Iterator[Path]:
        """Check what needs neither transformers nor memory for the model.

        Raises:
            UsageError: it lacks a file, or the job is to publish a model that sites cannot serve.
        """
        what = f"{spec.base} cannot be the base of a language model"
        kind = read_json(folder / "config.json").get("model_type")
        if not kind:
            raise UsageError(what, why="it has no config.json with a model_type", mend="write one with save_pretrained")
        if not any(VOCABULARY.fullmatch(file.name) for file in folder.iterdir()):
            mend = "add one with AutoTokenizer.from_pretrained(NAME).save_pretrained(DIR)"
            raise UsageError(what, why="it has no tokenizer", mend=mend)
        if self.needs_weights(spec) and not any(folder.glob("*.safetensors")):
            mend = "add them with save_pretrained; or, for random weights, set from_scratch = true under [causal_lm]"
            raise UsageError(what, why="it has no weights in safetensors files", mend=mend)
        if spec.publish_as == LANGUAGE.name and kind not in ARCHITECTURES.values():
            raise UsageError(
                "the job cannot publish its model",
                why=f"its model_type is {clean(str(kind))}; sites convert {', '.join(sorted(ARCHITECTURES.values()))}",
                mend="leave out publish; `atoll job result` gives a directory that you can push, or run in vLLM",
            )
        yield folder

    def check_dataset(self, spec: JobSpec, code: CodeBundle, columns: Mapping[str, str], sequence: int) -> None:
        """See ``CodeRecipe``."""
        what, settings = f"the job cannot train on {spec.dataset}", spec.arguments
        kinds = {name.casefold(): kind for name, kind in columns.items()} or {TOKENS: "nested"}
        wanted = _wanted_columns(spec)
        if len(found := [name for name in wanted if name in kinds]) != 1:
            names = clean(abridged([*kinds], COLUMNS_SHOWN_MAX))
            raise UsageError(
                what,
                why=f"it must have exactly one of the columns {', '.join(wanted)}, and has {names}",
                mend="name yours as text_column, messages_column or tokens_column under [causal_lm]",
            )
        (name,) = found
        content, base = wanted[name], {file.path.removeprefix(f"{FOLDER}/"): file.content for file in code.files}
        if kinds[name] != "text" and (content == "text" or kinds[name] != "nested"):
            mend = f"name another one as {content}_column under [causal_lm]"
            raise UsageError(what, why=f"its column {name} holds no {content}", mend=mend)
        if content == "messages" and not (settings["chat_template"] or _has_chat_template(base)):
            mend = "use an instruction-tuned base, or name a Jinja file as chat_template under [causal_lm]"
            raise UsageError(what, why=f"it holds chats, and {spec.base} has no chat template", mend=mend)
        config = json.loads(base["config.json"]) | settings["config"]
        positions = config.get("max_position_embeddings") or config.get("n_positions")
        if isinstance(positions, int) and not settings["sequence"] and sequence > positions + 1:
            raise UsageError(
                what,
                why=f"its rows have {sequence} tokens, and the model has {positions} positions",
                mend=f"cut them with sequence = {positions} under [causal_lm]",
            )


def _has_chat_template(base: dict[str, bytes]) -> bool:
    is_in_settings = json.loads(base.get("tokenizer_config.json", b"{}")).get("chat_template")
    return bool(is_in_settings) or "chat_template.jinja" in base


def _wanted_columns(spec: JobSpec) -> dict[str, str]:
    """Return the columns of which the data must have one, each with what it holds."""
    named = {spec.arguments[key].casefold(): key.removesuffix("_column") for key in COLUMN_KEYS if spec.arguments[key]}
    return named or USUAL_COLUMNS
