"""The layout of ``--help``, and the answer to a mistyped verb or option."""

import argparse
from collections.abc import Collection, Iterable, Sequence
from itertools import takewhile
from os.path import commonprefix

from agent.drivers.system.feature_registry import FeatureError, list_features
from agent.foundation.feature_manifest import Everyday, Verb

GROUPS = {
    "Get started": "serve",
    "Serve models": "model infer rollout route app",
    "Build a cluster": "init token join site members run",
    "Work from a laptop or a pipeline": "invite login logout context",
    "Train models": "job dataset",
    "Watch cameras and sensors": "",
    "Configure the cluster": "apply diff get history rollback",
    "Inspect and troubleshoot": "status doctor logs peers hw support-bundle version",
    "Operate sites": "enrol reload restart drain undrain stop leave upgrade blobs",
    "Manage trust and compliance": "trust admin issuer renew publisher submitter reviewer code policy audit witnesses",
}
"""The core's verbs by task, in the order of the help. Each must be here; a feature's are in its manifest."""
EVERYDAY = {
    "serve": Everyday("Serve a model on this machine", "serve hf:HuggingFaceTB/SmolLM2-135M-Instruct"),
    "model": Everyday("Publish, list and remove a cluster's models", "model push scan.onnx --everywhere"),
    "infer": Everyday("Send a request to a model", "infer double 'x=[[1, 2]]'"),
    "init": Everyday("Create a cluster with this machine as its first site"),
    "join": Everyday("Join a cluster with a token"),
    "site": Everyday("Add, list and remove sites", "site add paris"),
    "job": Everyday("Train a model across sites", "job submit job.toml"),
    "status": Everyday("Show this site, its models and their requests"),
    "doctor": Everyday("Find problems, and how to fix them", "doctor --problems"),
    "logs": Everyday("Print a site's log"),
}
"""The core's verbs in ``atoll --help``. With the features', they should be about twelve, and fit one screen."""
MEANINGS = {
    "init": "setup bootstrap",
    "run": "start up server daemon launch",
    "model push": "publish upload",
    "infer": "predict inference invoke query",
    "job submit": "train training fit finetune fine-tune",
    "status": "health",
    "members": "nodes",
}
"""Commands, each with the words that people try for it, wherever they type them."""
SYNONYMS = {
    "list": "ls status show",
    "show": "status info describe inspect get",
    "status": "show info",
    "submit": "run start create push",
    "push": "add create",
    "create": "add new",
    "add": "create new",
    "remove": "rm delete",
    "cancel": "stop kill abort",
}
"""Verbs, each with the words that people try for it in a group that has this verb."""
PREFIX_CHARS_MIN = 3
"""A shorter word, such as ``up``, begins a verb only by chance."""
_EXAMPLES = "examples:\n"


class Formatter(argparse.HelpFormatter):
    """Does not wrap examples, so that they can be copied."""

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return text if text.startswith(_EXAMPLES) else super()._fill_text(text, width, indent)


def list_feature_verbs() -> list[Verb]:
    """Return the verbs that features add."""
    return [verb for feature in list_features() for verb in feature.manifest.commands.verbs]


def group_verbs() -> dict[str, list[str]]:
    """Return all verbs by task, in the order of the help."""
    groups = {title: names.split() for title, names in GROUPS.items()}
    owners = {name: "the core" for names in groups.values() for name in names}
    for feature in list_features():
        for verb in feature.manifest.commands.verbs:
            _check_verb(feature.name, verb, groups, owners)
            owners[verb.name] = f"the feature {feature.name}"
            names = groups[verb.group]
            names.insert(names.index(verb.before) if verb.before else len(names), verb.name)
    return {title: names for title, names in groups.items() if names}


def _check_verb(feature: str, verb: Verb, groups: dict[str, list[str]], owners: dict[str, str]) -> None:
    if verb.name in owners:
        problem = f"declares the verb `{verb.name}`, which {owners[verb.name]} has already"
        raise FeatureError(feature, problem, mend="choose another word")
    if verb.group not in groups:
        problem = f"puts `{verb.name}` into the unknown group {verb.group!r}"
        raise FeatureError(feature, problem, mend=f"choose one of: {', '.join(groups)}")
    if verb.before and verb.before not in groups[verb.group]:
        problem = f"puts `{verb.name}` before `{verb.before}`, which is not in its group"
        raise FeatureError(feature, problem, mend=f"leave `before` out, or choose from: {' '.join(groups[verb.group])}")


def examples_section(examples: Sequence[str]) -> str | None:
    """Return the end of a command's help; None if it has no examples."""
    return _EXAMPLES + "\n".join(f"  {example}" for example in examples) if examples else None


def everyday_overview(top: argparse.ArgumentParser) -> str:
    """Return the short help of ``atoll`` itself. Its lines fit 80 columns."""
    everyday = EVERYDAY | {verb.name: verb.everyday for verb in list_feature_verbs() if verb.everyday}
    groups, width = group_verbs(), max(map(len, everyday))
    lines = [top.format_usage(), top.description or ""]
    for title, names in groups.items():
        if shown := {name: everyday[name] for name in names if name in everyday}:
            lines += ["", f"{title}:", *(f"  {name:{width}}  {verb.summary}" for name, verb in shown.items())]
            lines += [f"  $ {top.prog} {verb.example}" for verb in shown.values() if verb.example]
    count = sum(map(len, groups.values()))
    lines += ["", f"`{top.prog} help VERB` explains a verb, and `{top.prog} help --all` lists all {count}."]
    return "\n".join([*lines, "Every command takes --json and --config FILE.", ""])


def overview(top: argparse.ArgumentParser, verbs: Iterable[argparse.Action], options: list[argparse.Action]) -> str:
    """Return the help of ``atoll`` itself with all verbs."""
    by_name = {verb.dest: verb for verb in verbs}
    sections = {title: [by_name[name] for name in names] for title, names in group_verbs().items()}
    formatter = Formatter(top.prog)
    formatter.add_usage(top.usage, (), ())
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
    suggestion = _question(find_meant(parent, typed, commands))
    listing = f"{parent} --help" if " " in parent else f"{parent} help --all"
    return f"unknown verb {typed!r:.80}.{suggestion}\n`{listing}` lists the verbs."


def mistyped_options(words: Iterable[str], options: Collection[str]) -> list[str]:
    """Return a line for each word of a command line that is nearly one of ``options``."""
    given = (word.partition("=")[0] for word in takewhile(lambda word: word != "--", words))
    return [
        f"There is no option {typed!r:.80}.{_question(names)}"
        for typed in given
        if typed.startswith("-") and typed not in options and (names := find_similar_options(typed, options))
    ]


def find_similar_options(typed: str, options: Collection[str]) -> list[str]:
    """Return the options that ``typed`` is nearly, however many dashes it has."""
    by_name = {option.lstrip("-"): option for option in options if option.startswith("--")}
    return [by_name[name] for name in find_similar(typed.lstrip("-").lower(), by_name)]


def _question(choices: Iterable[str]) -> str:
    listed = " or ".join(f"`{choice}`" for choice in choices)
    return f" Did you mean {listed}?" if listed else ""


def find_meant(parent: str, typed: str, commands: Collection[str]) -> list[str]:
    """Return the commands that an unknown verb of ``parent`` may stand for.

    Meaning counts before spelling, because ``train`` is no mistyped ``drain``.
    """
    program, typed = parent.partition(" ")[0], typed.lower()
    below = [command for command in commands if command.startswith(f"{parent} ")]
    verbs = [verb for command in below if " " not in (verb := command.removeprefix(f"{parent} "))]
    if typed in verbs:  # but for capitals
        return [f"{parent} {typed}"]
    meanings = MEANINGS | {verb.name: verb.meanings for verb in list_feature_verbs()}
    by_meaning = [f"{program} {command}" for command, words in meanings.items() if typed in words.split()]
    return (
        [command for command in below if command.endswith(f" {typed}")]  # as in `atoll push`, which lacks a word
        or [f"{parent} {verb}" for verb in verbs if typed in SYNONYMS.get(verb, "").split()]
        or [command for command in by_meaning if command in below]
        or by_meaning
        or [f"{parent} {verb}" for verb in find_similar(typed, verbs)]
    )


def find_similar(typed: str, names: Collection[str]) -> list[str]:
    """Return the names of which ``typed`` is the beginning, or a mistyped form."""
    if typed in names:
        return [typed]
    is_long_enough = len(typed) >= PREFIX_CHARS_MIN
    return [name for name in names if _is_typing_error(typed, name) or (is_long_enough and name.startswith(typed))]


def _is_typing_error(typed: str, name: str) -> bool:
    """Whether two neighbouring letters are swapped, or one is wrong, missing or extra.

    With another first letter, it is more likely another word: ``brain``, ``preload``.
    """
    same = len(commonprefix([typed, name]))  # noqa: RUF071 - words, not paths
    typed = typed[same:]
    name = name[same:]
    is_swapped = typed == name[:2][::-1] + name[2:]
    return is_swapped or (same > 0 and (typed[1:] in (name, name[1:]) or typed == name[1:]))
