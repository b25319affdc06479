"""Runs every command of ``atoll`` in one circumstance; prints one JSON object.

Usage: every_command.py [CIRCUMSTANCE --config=FILE [OPTION=VALUE ...]]; the options are given to each command.
Without arguments it reads them from stdin, a JSON list a line, and loads the program only once for all lines.

No site is ever started: ``run`` is only tried where it cannot, and ``init`` makes its site beside FILE.
"""

import argparse
import ctypes
import gc
import importlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import traceback
import zlib
from importlib.abc import MetaPathFinder
from pathlib import Path

import agent
from agent.cli import main as entry
from agent.cli import parser
from tests.effort import PROVES

DIGITS = "ab" * 32
SAMPLES = {
    "--tier": "edge",
    "--jurisdiction": "DE",
    "--version": "2",
    "--keep": "1",
    "--input": "/dev/null",
    "--expires": "90d",
    "--scope": "infer:m",
    "--out": "/proc/none/out",
    "--passphrase-file": "/dev/null",
    "file": "/dev/null",
    "token": "atoll1.nonsense",
    "model": "m:1",
    "job": "digits-00000001",
    "cases": "/dev/null",
    "key": DIGITS,
    "admin": DIGITS,
    "issuer": DIGITS,
    "site": DIGITS,
    "digest": DIGITS,
    "entry": "1",
    "what": "deployment/m",
    "labels": "DE,FR",
    "group": "EU",
    "proof": "/dev/null",
    "kind": "model",
    "log": "/dev/null",
    "members": "a",
}
"""Values of required options and arguments; any other gets ``x``."""
MORE = (["join", SAMPLES["token"]], ["demo"], ["--help"], ["--version"], ["nonsense"])
STARTS_SITES = {"run": {"stranger", "missing packages"}, "demo": {"missing packages"}}
"""Commands that start sites, and the circumstances in which they must fail at once."""
DEADLINE_S = 60
INTERRUPT_AFTER_S = 3
FORKED = {"closed streams", "interrupt"}
"""Circumstances in which each command gets a process of its own. A fork costs more than most commands."""
CLONE_NEWNS = 0x20000
OURS = ("agent", *sys.stdlib_module_names)


class NothingInstalled(MetaPathFinder):
    def find_spec(self, name, path=None, target=None):  # noqa: ARG002
        if name.partition(".")[0] not in OURS:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


def commands(top, words=()):
    """Each command as what must be typed."""
    groups = [action for action in top._actions if isinstance(action, argparse._SubParsersAction)]
    if not groups or not all(group.required for group in groups):
        yield [*words, *arguments(top)]
    for group in groups:
        for word, inner in group.choices.items():
            yield from commands(inner, (*words, word))


def arguments(leaf):
    for action in leaf._actions:
        if isinstance(action, argparse._SubParsersAction) or not action.required:
            continue
        if action.option_strings:
            name = action.option_strings[-1]
            yield from (name, SAMPLES.get(name, "x"))
        else:
            yield SAMPLES.get(action.dest, "x")


def load_everything():
    root = Path(agent.__file__).parent
    for path in sorted(root.rglob("*.py")):
        inner = path.relative_to(root).with_suffix("").parts
        layer = inner[2] if inner[0] == "features" and len(inner) > 2 else inner[0]
        if inner[0] not in {"simulation", "__main__"} and layer != "workers":
            importlib.import_module(".".join(["agent", *inner]).removesuffix(".__init__"))
    for name in ("locale", "rich.console", "rich.table", "encodings.idna", "encodings.cp1252", "encodings.ascii"):
        importlib.import_module(name)


def replace_streams(circumstance, err):
    os.dup2(err, 2)
    if circumstance == "closed streams":
        os.closerange(0, 2)
    else:
        target = "/dev/full" if circumstance == "full output" else os.devnull
        if circumstance == "no reader":
            reader, out = os.pipe()
            os.close(reader)
        else:
            out = os.open(target, os.O_WRONLY)
        for number, opened in enumerate((os.open(os.devnull, os.O_RDONLY), out)):
            os.dup2(opened, number)
            os.close(opened)
    encoding = "ascii" if circumstance == "ASCII" else "utf-8"
    for number, name in ((0, "stdin"), (1, "stdout"), (2, "stderr")):
        try:
            mode = "w" if number else "r"
            stream = open(number, mode, encoding=encoding, closefd=False)  # noqa: SIM115 - stays open
        except OSError:
            stream = None
        setattr(sys, name, stream)


def run_one(words, circumstance, err):
    """Run a command with new standard streams, as the interpreter would; returns its exit code."""
    if circumstance == "interrupt":
        signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(INTERRUPT_AFTER_S if circumstance == "interrupt" else DEADLINE_S)
    replace_streams(circumstance, err)
    code = 99
    try:
        code = entry.main(words)
    except SystemExit as ended:
        code = ended.code
    except BaseException:  # noqa: BLE001 - as the interpreter does
        traceback.print_exc()
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except Exception:  # noqa: BLE001 - the interpreter says that too, at its end
            os.write(err, b"Exception ignored while flushing")
    signal.alarm(0)
    return code or 0


def make_read_only(folder):
    """Mount the folder read-only, in a mount namespace of this process alone."""
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    for words in (["--make-rprivate", "/"], ["--bind", folder, folder], ["-o", "remount,ro,bind", folder]):
        subprocess.run(["mount", *words], check=True)


def prepare(circumstance, config):
    os.setsid()  # no terminal
    if circumstance == "missing packages":
        sys.meta_path.insert(0, NothingInstalled())
        for name in [module for module in sys.modules if module.partition(".")[0] not in OURS]:
            del sys.modules[name]
    elif circumstance == "read-only":
        make_read_only(config.parent)
    elif circumstance == "stranger":
        os.setgroups([])
        os.setgid(65534)
        os.setuid(65534)


def typed(words, options, config):
    """The command with the options; a site that it makes is beside the settings file."""
    if words[0] in {"demo", "nonsense"} or words[0].startswith("-"):
        return words
    if words[0] != "init":
        return [*words, *options]
    new = ["--config", f"{config}.new", "--state-dir", str(config.parent / "new")]
    return [*words, *options, *new, "--passphrase-file", str(config.parent / "pass")]


def is_tried(words, circumstance):
    """Whether it is this command's turn: in ``make prove`` always, else in a third of the circumstances."""
    turn = zlib.crc32(f"{circumstance} {words}".encode())
    return PROVES or words[0] in {"join", "status"} or turn % 3 == 0


def run_all(circumstance, *given):
    options = [word for pair in given for word in pair.split("=", 1)]
    config = Path(options[options.index("--config") + 1])
    report = os.fdopen(os.dup(1), "w")
    prepare(circumstance, config)
    errors, codes, children = {}, {}, {}
    for words in [*commands(parser.build()), *MORE]:
        if circumstance not in STARTS_SITES.get(words[0], {circumstance}):
            continue
        if not is_tried(words, circumstance):
            continue
        name = " ".join(words)
        errors[name] = tempfile.TemporaryFile()  # noqa: SIM115 - read below
        given = typed(words, options, config), circumstance, errors[name].fileno()
        if circumstance not in FORKED:
            codes[name] = run_one(*given)
        elif pid := os.fork():
            children[name] = pid
            if circumstance != "interrupt":
                os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        else:
            os._exit(run_one(*given))
    for name, pid in children.items():
        codes[name] = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    found = {}
    for name, err in errors.items():
        err.seek(0)
        found[name] = [codes[name], err.read().decode("utf-8", "replace")]
    print(json.dumps(found), file=report, flush=True)


def serve():
    """Run the commands in a copy of this process for each line of stdin."""
    load_everything()  # also because strangers may not be allowed to read this Python
    parser.build()
    gc.freeze()  # so that a child need not copy what it only looks at
    for line in sys.stdin:
        if not (pid := os.fork()):
            run_all(*json.loads(line))
            os._exit(0)
        if os.waitpid(pid, 0)[1]:
            sys.exit("failed: " + line)


if __name__ == "__main__":
    run_all(*sys.argv[1:]) if sys.argv[1:] else serve()
