"""Adds the parsers for tool calls and reasoning to the options of a push, and tells the publisher about them."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from agent.cli.models.folder_files import read_json
from agent.cli.shared.reporting import current_reporter, note
from agent.features.language.cli.tokenizer_files import read_templates
from agent.features.model_servers.cli.engine_files import CONFIG, MISTRAL_TOKENIZER
from agent.features.model_servers.logic.engine_options import OPTIONS
from agent.features.model_servers.logic.engine_parsers import TOOL_PARSER, ChatFacts, choose_parsers, reads_tools
from agent.foundation.errors import UsageError
from agent.wire.engines import ENGINES


def choose_missing_parsers(
    engine: str, given: Mapping[str, str | None], root: Path, files: Sequence[Path]
) -> dict[str, str]:
    """Return the model's parsers that the publisher has neither set nor turned off; ``files``: what the engine gets."""
    if TOOL_PARSER not in OPTIONS[engine]:
        return {}
    facts = _read_facts(root, files)
    chosen = {option: parser for option, parser in choose_parsers(engine, facts).items() if option not in given}
    if chosen:
        options = " and ".join(f"{option}={parser}" for option, parser in chosen.items())
        current_reporter().finding(f"for the format of its answers, it gets {options}")
    if TOOL_PARSER not in chosen and TOOL_PARSER not in given:
        why = "the model has no chat template that takes tools"
        if reads_tools(facts):
            why = f"no parser of {ENGINES[engine].label} is known for the tool calls in its chat template"
        note(
            f"atoll: {why}, so requests that let it choose a tool are refused;"
            f" if a parser fits it, add --engine-option {TOOL_PARSER}=NAME"
        )
    return chosen


def _read_facts(root: Path, files: Sequence[Path]) -> ChatFacts:
    settings = read_json(root / "tokenizer_config.json")
    try:
        templates = read_templates(root, settings.get("chat_template"))
        added = [
            *(read_json(root / "tokenizer.json").get("added_tokens") or ()),
            *dict(settings.get("added_tokens_decoder") or {}).values(),
        ]
        return ChatFacts(
            str(templates.get("tool_use") or templates.get("default", "")),
            frozenset(token["content"] for token in added),
            str(next(iter(read_json(root / CONFIG).get("architectures") or ()), "")),
            has_mistral_tokenizer=root / MISTRAL_TOKENIZER in files,
        )
    except (KeyError, TypeError, ValueError) as error:
        raise UsageError(
            f"the chat template or the added tokens of {root} cannot be read",
            why=f"{type(error).__name__}: {error!s:.200}",
            mend="save the model's tokenizer there with save_pretrained()",
        ) from None
