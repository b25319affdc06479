"""The layout of ``--help``, and the answer to a mistyped verb."""

import argparse
from collections.abc import Collection, Iterable, Sequence

GROUPS = {
    "Get started": "demo init run token join ui",
    "Serve models": "model infer chat rollout route app",
    "Train models": "job dataset label learning",
    "Watch cameras and sensors": "stream source",
    "Configure the cluster": "apply diff get history rollback settings",
    "Inspect and troubleshoot": "status members doctor logs peers hw alert support-bundle version",
    "Operate sites": "site enrol reload restart drain undrain stop leave upgrade backup restore blobs",
    "Manage trust and compliance": "trust admin issuer renew submitter reviewer code policy audit",
}
"""The verbs by task, in the order of the help. Every verb must be here."""
SIMILARITY_MIN = 0.6
"""Of ``difflib``'s ratio. Two swapped letters out of three still give 0.67."""
_EXAMPLES = "examples:\n"


class Formatter(argparse.HelpFormatter):
    """Does not wrap examples, so that they can be copied."""

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return text if text.startswith(_EXAMPLES) else super()._fill_text(text, width, indent)


def examples_section(examples: Sequence[str]) -> str | None:
    """Return the end of a command's help; None if it has no examples."""
    return _EXAMPLES + "\n".join(f"  {example}" for example in examples) if examples else None


def overview(top: argparse.ArgumentParser, verbs: Iterable[argparse.Action], options: list[argparse.Action]) -> str:
    """Return the help of ``atoll`` itself."""
    by_name = {verb.dest: verb for verb in verbs}
    sections = {title: [by_name[name] for name in names.split()] for title, names in GROUPS.items()}
    formatter = Formatter(top.prog)
    formatter.add_usage("%(prog)s [OPTIONS] VERB ...", (), ())
    formatter.add_text(top.description)
    for title, actions in {**sections, "Options": options}.items():
        formatter.start_section(title)
        formatter.add_arguments(actions)
        formatter.end_section()
    formatter.add_text("`atoll VERB --help` explains a command, with examples for the common ones.")
    formatter.add_text(top.epilog)
    return formatter.format_help()


def unknown_verb(parent: str, typed: str, commands: Collection[str]) -> str:
    """Return the error for a word that is no verb of ``parent``, with the commands that may have been meant.

    ``parent`` and ``commands`` are full names, such as ``atoll model``.
    """
    nearest = " or ".join(f"`{command}`" for command in _nearest(parent, typed.lower(), commands))
    suggestion = f" Did you mean {nearest}?" if nearest else ""
    return f"unknown verb {typed!r:.80}.{suggestion}\n`{parent} --help` lists the verbs."


def _nearest(parent: str, typed: str, commands: Collection[str]) -> list[str]:
    from difflib import SequenceMatcher  # noqa: PLC0415 - correct commands start sooner without it

    def similarity(command: str) -> float:
        group, _, verb = command.rpartition(" ")
        if group != parent:  # as in `atoll push`, which lacks a word
            return float(verb == typed and group.startswith(f"{parent} "))
        if verb == typed:  # but for capitals
            return 2.0
        if (typed and verb.startswith(typed)) or sorted(verb) == sorted(typed):
            return 1.0
        return SequenceMatcher(None, typed, verb).ratio()

    scores = {command: similarity(command) for command in commands}
    best = max(SIMILARITY_MIN, *scores.values())
    return [command for command, score in scores.items() if score == best]
