"""Answers a mistake with the result that the user wanted, or with the command for it.

Rule: only a command that changes nothing runs in place of the typed one, never after a guess, and never for
a script that asks for JSON.
"""

import argparse
import re
import shlex
import sys
from collections.abc import Sequence
from typing import Final, NamedTuple

from agent.cli import parser
from agent.cli.mistakes.habit_matching import Meant, match_habit
from agent.cli.mistakes.known_names import KnownNames
from agent.cli.mistakes.repair import repair
from agent.cli.shared.output import clean
from agent.foundation.errors import NotFound, UsageError

WRONG_USAGE: Final = 2
CHANGE_NOTHING: Final = {
    *("version", "status", "doctor", "members", "peers", "logs", "get", "history", "chat"),
    *("model status", "model logs", "job show", "route explain", "rollout status"),
}
"""So do all commands that end in ``list``."""
TAKE_SECRETS: Final = ("join", "login", "--join")
"""Their lines are not repeated, because errors end up in logs."""
CALL_MODELS: Final = ("chat", "infer")
_NEAREST_VERBS: Final = re.compile(r" Did you mean .*|\n.* lists the verbs\.")


class _Suggestion(NamedTuple):
    words: list[str]
    purpose: str = ""
    is_certain: bool = False


def answer_wrong_usage(typed: Sequence[str], complaint: str) -> argparse.Namespace:
    """Return the command to run in place of a wrong one, or else end the process as ``argparse`` does.

    ``complaint``: what the parser has to say.
    """
    common, words = parser.split_common_options(typed)
    suggestions = _suggest_for_habit(words, common)
    if not suggestions and (repaired := repair(words)) and repaired.words != words:
        suggestions = [_Suggestion(repaired.words, is_certain=repaired.is_certain)]
    if not suggestions or any(word.partition("=")[0] in TAKE_SECRETS for word in suggestions[0].words):
        sys.stderr.write(complaint)
        raise SystemExit(WRONG_USAGE)
    first, *others = suggestions
    is_clear = first.is_certain and not (others or first.purpose)
    if is_clear and "--json" not in (*common, *first.words) and _changes_nothing(first.words):
        print(f"atoll: running `{_write(first, common)}`", file=sys.stderr)
        return parser.parse([*common, *first.words])
    error = next((found[0] for found in re.finditer(r"(?ms)^atoll[a-z -]*: error: .*", complaint)), complaint)
    print(_NEAREST_VERBS.sub("", error).rstrip(), file=sys.stderr)
    for place, suggestion in enumerate(suggestions):
        print(f"  {' or' if place else 'try'}: {_write(suggestion, common)}", file=sys.stderr)
    raise SystemExit(WRONG_USAGE)


def explain_unknown_name(error: NotFound, args: argparse.Namespace, typed: Sequence[str]) -> NotFound:
    """Return the error with the command that was meant, if a model or a site has nearly the name that was not found."""
    if args.json or getattr(args, "url", None):  # a URL may be another site than the one that could be asked
        return error
    common, words = parser.split_common_options(typed)
    known = KnownNames(args)
    if args.verb in CALL_MODELS and known.is_undeployed(model := _get_text(args, "model")):
        deploy = _Suggestion(["model", "deploy", model], "needs an admin's key, as at the cluster's first site")
        return NotFound(f"{model} is published, but not served", why="it is not deployed", mend=_write(deploy, common))
    corrected = _correct_name(args, words, known)
    if (meant := _Suggestion(corrected) if corrected else _find_other_command(args, words, known)) is None:
        return error
    command = _write(meant, common)
    return NotFound(
        error.what, why=error.why, mend=f"{error.mend}\n{command}" if "did you mean" in error.mend else command
    )


def _suggest_for_habit(words: Sequence[str], common: Sequence[str]) -> list[_Suggestion]:
    try:
        known = KnownNames(parser.parse_or_raise([*common, "version"]))
    except UsageError:
        return []
    return [suggestion for meant in match_habit(words, known) if (suggestion := _complete(meant))]


def _complete(meant: Meant) -> _Suggestion | None:
    """Add the user's further words to a habit's command if it takes them. Without them, it is only a guess."""
    if whole := repair([*meant.words, *meant.rest]):
        return _Suggestion(whole.words, meant.purpose, whole.is_certain)
    return _Suggestion(bare.words, meant.purpose) if (bare := repair(meant.words)) else None


def _correct_name(args: argparse.Namespace, words: Sequence[str], known: KnownNames) -> list[str]:
    is_about_model = getattr(args, "kind", None) in ("model", "deployment")
    if typed := _get_text(args, "name" if is_about_model else "model"):
        name = (found := known.find_model(typed, may_guess=True)) and found[0]
    elif typed := _get_text(args, "site"):
        name = known.find_site(typed, may_guess=True)
    else:
        return []
    if not name or name == typed or typed not in words:
        return []
    place = words.index(typed, len(parser.find_command(words)[0].prog.split()) - 1)
    return [*words[:place], name, *words[place + 1 :]]


def _find_other_command(args: argparse.Namespace, words: Sequence[str], known: KnownNames) -> _Suggestion | None:
    """Such as ``model logs`` for ``logs``, if the name is that of a model."""
    name = _get_text(args, "site") or _get_text(args, "model")
    if not name or known.find_model(name) is None:
        return None
    suggestions = (_complete(meant) for meant in match_habit(words, known))
    return next((found for found in suggestions if found and found.words[0] not in (words[0], args.verb)), None)


def _get_text(args: argparse.Namespace, argument: str) -> str:
    """Some commands have a file under such a name."""
    value = getattr(args, argument, "")
    return value if isinstance(value, str) else ""


def _changes_nothing(words: Sequence[str]) -> bool:
    command = parser.find_command(words)[0].prog.removeprefix(f"{parser.PROGRAM} ")
    return command in CHANGE_NOTHING or command.endswith(" list")


def _write(suggestion: _Suggestion, common: Sequence[str]) -> str:
    purpose = f"  # {suggestion.purpose}" if suggestion.purpose else ""
    return clean(shlex.join([parser.PROGRAM, *common, *suggestion.words])) + purpose
