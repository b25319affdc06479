"""Each mistake in the declaration of a feature is reported with the feature, the file and the fix."""

import importlib
import sys
from contextlib import contextmanager
from unittest.mock import Mock

import pytest
from aiohttp import web

from agent import features
from agent.cli import parser
from agent.cli.main import verb_of
from agent.config.settings import SiteSettings
from agent.daemon.core.feature_interface import Feature, check_routes
from agent.daemon.upgrades.import_check import import_features
from agent.drivers.system import feature_registry
from agent.drivers.system.feature_registry import FeatureError, list_features
from agent.foundation.errors import Refused
from agent.gateway import features as gateway_features
from agent.gateway.rest.routes import Ports

CODE = "async def wire(core): ...\ndef wire_now(core): ...\nclass Part: ...\n"
MOTD = "motd  code:wire_now  Print it."
VERB = 'Verb("motd", "Get started")'


@pytest.fixture
def add(tmp_path, monkeypatch):
    """Return a function that adds a feature to a program that has no other."""
    monkeypatch.setattr(features, "__path__", [str(tmp_path / "features")])
    monkeypatch.setattr(features, "NAMES", ())
    monkeypatch.setattr(feature_registry, "PACKAGE_FOLDER", tmp_path)

    def add(fields="", *, name="toy", table="", code=CODE):
        folder = tmp_path / "features" / name
        folder.mkdir(parents=True)
        manifest = f"from agent.foundation.feature_manifest import *\nMANIFEST = Manifest({fields})"
        for file, text in {"__init__.py": "", "manifest.py": manifest, "code.py": code, "commands.txt": table}.items():
            (folder / file).write_text(text)
        features.NAMES += (name,)
        importlib.invalidate_caches()

    list_features.cache_clear()
    yield add
    list_features.cache_clear()
    for module in [name for name in sys.modules if name.startswith("agent.features.toy")]:
        del sys.modules[module]


@contextmanager
def refused(problem, file="toy/manifest.py"):
    with pytest.raises(FeatureError) as raised:
        yield
    assert raised.value.what.startswith("the feature toy")
    assert problem in raised.value.what
    assert raised.value.why.endswith(f"/features/{file}")
    assert raised.value.mend


def commands(verb=VERB):
    return f'commands=Commands("commands.txt", verbs=({verb},))' if verb else 'commands=Commands("commands.txt")'


def build_parser():
    return parser.build.__wrapped__()


def test_a_misspelt_name_in_the_list(add):
    add()
    features.NAMES = ("toyy",)
    with refused("toyy is in NAMES, but has no manifest", "__init__.py"):
        list_features()


@pytest.mark.parametrize(
    ("wirings", "problem"),
    [
        ('("coed:wire",)', "'coed:wire', but has no such module"),
        ('("deamon.code:wire",)', "'deamon.code:wire', but has no such module"),
        ('("code.wire",)', "'code.wire', which is not of the form module:name"),
        ('("code:wier",)', "that module has no wier"),
        ('("code:wire")', "no tuple in `wirings`"),
        ('(OnDemand("code:wire_now", "code:Part"))', "no tuple in `wirings`"),
    ],
)
def test_a_wrong_wiring(add, wirings, problem):
    add(f"daemon=Daemon(wirings={wirings})")
    with refused(problem):
        import_features()


@pytest.mark.parametrize(
    ("wirings", "problem"),
    [
        ('("code:wire_now",)', "wire_now, which is not async"),
        ('(OnDemand("code:wire", "code:Part"),)', "the async function wire in OnDemand"),
    ],
)
def test_a_wrong_kind_of_function_names_its_file(add, wirings, problem):
    add(f"daemon=Daemon(wirings={wirings})")
    with refused(problem, "toy/code.py"):
        import_features()


def test_a_missing_library_is_no_mistake_of_the_manifest(add):
    add('daemon=Daemon(wirings=("code:wire",))', code="import lost_library")
    with pytest.raises(ModuleNotFoundError, match="lost_library"):
        import_features()


@pytest.mark.parametrize(
    ("verb", "table", "problem", "file"),
    [
        ('Verb("members", "Get started")', "members  code:wire  A.", "`members`, which the core has", "manifest.py"),
        ("", "members  code:wire  A.", "`members`, which the core has", "commands.txt:1"),
        ("", "model push  code:wire  A.", "`model push`, which the core has", "commands.txt:1"),
        ('Verb("motd", "Fun")', MOTD, "the unknown group 'Fun'", "manifest.py"),
        ('Verb("motd", "Get started", before="job")', MOTD, "before `job`, which is not in", "manifest.py"),
        ("", MOTD, "`motd`, but no such Verb", "commands.txt:1"),
        ('Verb("mtod", "Get started")', MOTD, "`motd`, but no such Verb", "commands.txt:1"),
        (VERB, "", "`motd`, which no table has", "manifest.py"),
        (VERB, "motd show  code:wire  A.", "but no `motd`", "commands.txt:1"),
        (VERB, "# A comment.\n\nmotd code:wire  A.", "malformed command", "commands.txt:3"),
        (VERB, "motd  code:wire A.", "malformed command", "commands.txt:1"),
        (VERB, "motd  code.wire  A.", "malformed command", "commands.txt:1"),
        (VERB, f"{MOTD}\n  --loud  flag  shout\n  --soft flag  whisper", "malformed argument", "commands.txt:3"),
        (VERB, f"{MOTD}\n  @unknown", "malformed argument", "commands.txt:2"),
    ],
)
def test_a_wrong_verb_or_command(add, verb, table, problem, file):
    add(commands(verb), table=table)
    with refused(problem, f"toy/{file}"):
        build_parser()


@pytest.mark.parametrize(("verb", "file"), [(VERB, "manifest.py"), ("", "commands.txt:1")])
def test_the_verb_or_command_of_another_feature(add, verb, file):
    add(commands(), name="toy_one", table=MOTD)
    add(commands(verb), table=MOTD)
    with refused("`motd`, which the feature toy_one has already", f"toy/{file}"):
        build_parser()


def test_a_feature_may_replace_a_command_of_one_that_it_requires(add):
    add(commands(), name="toy_one", table=MOTD)
    add(f'requires=("toy_one",), {commands("")}', table=MOTD)
    assert build_parser().parse_args(["motd"]).run == "agent.features.toy.code:wire_now"


def test_a_command_whose_function_is_absent(add):
    add(commands(), table="motd  code:show  Print it.")
    with refused("that module has no show", "toy/commands.txt"):
        verb_of(build_parser().parse_args(["motd"]).run)


def test_a_section_that_is_read_but_not_declared():
    part = type("Part", (), {"__module__": "agent.features.toy.settings"})
    with refused("reads Part, but declares no such section"):
        SiteSettings.get_section(object.__new__(SiteSettings), part)


@pytest.mark.parametrize(
    ("added", "earlier", "owner"), [("toy", "", "core"), ("", "toy", "core"), ("toy", "alerts", "feature alerts")]
)
def test_a_route_that_is_taken(added, earlier, owner):
    def wire(name):
        feature = Feature(routes=[web.get("/1/status", print)])
        feature.wiring = name and f"agent.features.{name}.daemon.feature:wire"
        return feature

    with refused(f"GET /1/status, which the {owner} has too", "toy/daemon/feature.py"):
        check_routes(wire(added), [wire(earlier)])


def test_a_route_of_the_gateway_that_is_taken(add, monkeypatch):
    code = "def routes(gateway): return [gateway.route]"
    add('gateway=("code:routes",)', code=code)
    route = Mock(method="GET", path="/v2", ports=Ports.APPLICATIONS)
    monkeypatch.setattr(gateway_features, "CORE_ROUTES", (lambda _: [route],))
    with refused("the gateway route GET /v2, which is in both"):
        gateway_features.add_routes(Mock(route=route, routes=[]))


def test_code_above_the_features_can_ask_for_one(add):
    add()
    feature_registry.require_feature("toy", "it cannot play")
    with pytest.raises(Refused, match="it cannot watch; this program lacks the feature streams"):
        feature_registry.require_feature("streams", "it cannot watch")
