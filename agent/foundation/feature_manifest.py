"""What an optional feature declares in its ``manifest.py``. Each field is an extension point of the core.

Every command imports all manifests, so a manifest imports only this module. It names code with a ``Reference``, which
is imported by the process that needs it.
"""

from typing import Annotated, Literal, NamedTuple, TypeAlias

Reference: TypeAlias = Annotated[str, "module:name"]
"""``module:name`` below the feature's folder, such as ``daemon.feature:wire_alerts``."""


class Everyday(NamedTuple):
    """What ``atoll --help`` says of a verb."""

    summary: str
    """A few words."""
    example: str = ""
    """A command without the word ``atoll``."""


class Verb(NamedTuple):
    """The first word of some of a feature's commands, and its place in ``atoll help --all``."""

    name: str
    group: str
    """A title in ``GROUPS`` of ``agent.cli.shared.help_text``."""
    before: str = ""
    """The core's verb that follows it in the group; empty: it comes last."""
    meanings: str = ""
    """The words that people try for it, separated by blanks."""
    has_own_parser: bool = False
    """Its function gets all further words untouched, as ``args.arguments``."""
    creates_site: bool = False
    """Without ``--config``, it never means the site of ``atoll serve``."""
    everyday: Everyday | None = None
    """Puts it into ``atoll --help`` too, which is only for what most users need."""


class Commands(NamedTuple):
    """A feature's part of the command line."""

    table: str = ""
    """The path of its ``commands.txt`` below the feature's folder. Each function in there is a ``Reference``."""
    verbs: tuple[Verb, ...] = ()
    """The verbs that the table adds."""
    before: tuple[tuple[str, str], ...] = ()
    """Commands that it adds to another's verb, each with the one that follows it in the help. The others come last."""
    need_linux: tuple[Reference, ...] = ()
    """The functions that set up, run or examine a site on this machine."""
    need_sandbox: tuple[Reference, ...] = ()
    """The functions that run a site's workers on this machine, and so need Linux too."""
    print_lines: tuple[Reference, ...] = ()
    """The functions that print JSON line by line, so that the Python client returns a list."""
    catalog_hooks: tuple[Reference, ...] = ()
    """Each is a ``CatalogHooks``, for the feature's kinds of resources in ``atoll apply``."""
    dataset_checks: tuple[Reference, ...] = ()
    """For ``atoll doctor``. Each takes a data set's name, its settings and the folder of samples, and returns the
    ``Finding`` of a problem, or None."""
    new_site: tuple[Reference, ...] = ()
    """For ``atoll init`` and ``atoll join``, if they write the settings file. Each takes the ``SiteSettings``, and
    returns a ``FeatureSetup`` (``agent.cli.site.new_site_features``)."""


class ModelWorker(NamedTuple):
    """The process that runs the models of one kind. A site without it refuses to load them."""

    kind: str
    """A name in ``KINDS`` of ``agent.wire.model_kinds``."""
    module: str
    """Below the feature's folder."""


class Models(NamedTuple):
    """The models that a feature publishes and runs."""

    formats: tuple[Reference, ...] = ()
    """Each is a ``ModelFormat`` for ``atoll model push``. They are asked before those of the features that come
    earlier in the list, and before the core's formats of files."""
    workers: tuple[ModelWorker, ...] = ()


class Section(NamedTuple):
    """A section of ``atoll.toml``. The feature reads it with ``SiteSettings.get_section``."""

    name: str
    part: Reference
    """Its dataclass. Its module is imported whenever settings are read, and cannot import ``SiteSettings``."""
    check: Reference = ""
    """Takes the section, and yields a ``Problem`` for keys that do not fit together."""
    before: str = ""
    """The core's section that follows it in the example file and the manual; empty: it comes last."""
    also_checked: tuple[str, ...] = ()
    """Other sections, which ``check`` takes after this one."""
    tables: Reference = ""
    """A ``NamedTables``, if the section consists of tables with free names. ``SiteSettings.get_tables`` reads them."""


class Recipe(NamedTuple):
    """A way to train that is no PyTorch model. Its settings in a job's document belong to ``wire``."""

    name: str
    """As in ``Job.optional_recipe``. It is also the value of ``recipe`` in a job file, and the name of its table."""
    keys: Reference
    """A ``RecipeKeys``, for those who read job files."""
    permission: Reference
    """Takes the ``SiteSettings``, and returns a ``RecipePermission`` for the control process."""
    trainer: Reference
    """A ``RecipeTraining``, for the trainer."""
    finish_round: Reference
    """A ``FinishRound``, for the aggregation process."""


class Part(NamedTuple):
    """A subclass that takes the place of a class of the core. That class says what a program without the feature does.

    It suits what the core calls in the middle of its own work, as on the path of a request, where it adds no call.
    """

    replaces: str
    """The name of the core's class, which the core passes to ``load_part``."""
    subclass: Reference


class Launcher(NamedTuple):
    """Trains rounds on a site's hosts. It is imported only where ``[training.launcher]`` has a command."""

    make: Reference
    """Takes the ``SiteSettings`` and the site's secret for training, and returns a ``RoundLauncher``."""
    check: Reference
    """Takes the ``SiteSettings``, and returns a ``Finding`` for ``atoll doctor``."""


class Publisher(NamedTuple):
    """Publishes a job's model of transformers as a push would."""

    kind: str
    """As in ``Job.publish_as``."""
    subclass: Reference
    """Of ``FineTunedPublisher``, for the trainer."""


class Training(NamedTuple):
    """A feature's part of training.

    Each kind of entry names one piece of code for each process that takes part, so no process imports another's.
    What a job or a site's settings ask for, and no feature has registered, is refused.
    """

    recipes: tuple[Recipe, ...] = ()
    launchers: tuple[Launcher, ...] = ()
    publishers: tuple[Publisher, ...] = ()


class OnDemand(NamedTuple):
    """A part of the control process that is imported and wired only when the site needs it."""

    wire: Reference
    """Takes the ``Core`` and returns a ``Feature``. It is not ``async``; see ``Feature.resume``."""
    dormant: Reference
    """A ``Dormant``, which says what wakes it (``agent.daemon.core.dormant_feature``)."""


Stage: TypeAlias = Literal["training", "early", "main", "late"]
"""When the starting site wires a feature:

- ``training``: directly after the core's jobs, for what guards them;
- ``early``: before moves and backups, for what keeps data that those must know of;
- ``main``: before the site starts its timers and child processes, and before it looks for other sites;
- ``late``: after that, before the admin socket opens, for what shows other features to the operator.
"""


class Daemon(NamedTuple):
    """A feature's part of the control process."""

    wirings: tuple[Reference | OnDemand, ...] = ()
    """Each ``Reference`` is an ``async`` function that takes the ``Core`` and returns a ``Feature``."""
    stage: Stage = "main"
    capabilities: tuple[Reference, ...] = ()
    """Each takes the ``SiteCapabilities`` and the ``SiteSettings``, and returns the former with its own fields set."""
    source_origins: tuple[Reference, ...] = ()
    """Each takes the ``SiteSettings``, and returns an ``Origin`` for each source of live data that they name."""


class Manifest(NamedTuple):
    """What a feature adds to the core."""

    requires: tuple[str, ...] = ()
    """The features that it imports. They come before it in the list, so there is no cycle."""
    settings: tuple[Section, ...] = ()
    commands: Commands = Commands()
    daemon: Daemon = Daemon()
    gateway: tuple[Reference, ...] = ()
    """Each takes the ``Gateway`` and returns a list of ``Route``. They follow the core's routes for models."""
    models: Models = Models()
    state: tuple[Reference, ...] = ()
    """Each is a tuple of ``StateStore``: how its files are checked, backed up, restored, moved and erased."""
    machines: tuple[Reference, ...] = ()
    """Each is a pure machine inside the site's machine: a subclass of one that ``Site`` passes to ``choose_machine``.
    The simulator lists them too (``agent.simulation.fleet.world``)."""
    training: Training = Training()
    parts: tuple[Part, ...] = ()
