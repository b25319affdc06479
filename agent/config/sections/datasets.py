"""A site's data sets, and what may use them. ``agent.logic.training.minimum_privacy`` declares their ``privacy``."""

import operator
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from agent.config.field_validators import (
    IS_JURISDICTION,
    IS_MODEL_OR_EMPTY,
    IS_MODEL_OR_STAR,
    IS_NAME_OR_STAR,
    absolute_path,
)
from agent.config.sections.strictness import allows_fewer, allows_less_code, fewer_places
from agent.foundation.frozen_struct import Struct
from agent.foundation.setting_declaration import DELEGATED, FILE_ONLY, section, setting
from agent.foundation.toml_reading import Between, Each, LengthLimit
from agent.logic.bundles.notation import parse_notation
from agent.logic.training.column_lists import Columns
from agent.logic.training.minimum_privacy import MinimumPrivacy
from agent.wire.data_minimum import Minimum
from agent.wire.internal.collected_data import CollectionTerms

if TYPE_CHECKING:
    from agent.logic.training.trainer_messages import LocalData

NO_PATH = Path()
"""The path of a data set that names none. ``SiteSettings`` replaces it if the data set collects."""
DATASETS_MAX = 256
"""Each is a line in every job's eligibility check."""


class DatasetSection(Struct):
    """A local dataset that jobs may use; its raw rows stay at the site."""

    path: Annotated[Path, absolute_path] = setting(NO_PATH, DELEGATED, example="/srv/data/mnist", is_private=True)
    """File or directory of the data, read-only to the trainer. The recipes for images take a directory of IDX files.
    `trees` and a job's own code read CSV, TSV, Parquet, JSON Lines, SQLite and workbooks, the latter also directories
    of images or of text files; see docs/train/datasets.md. Required, unless the dataset has `collect`."""

    # Every change counts as stricter, as nobody can tell whether a query leaves out rows.
    query: Annotated[str, LengthLimit(10_000)] = setting("", DELEGATED, stricter=operator.ne, is_private=True)
    """SQL query for a SQLite database, such as `select age, bmi from visits`. Jobs see only its result. For a workbook,
    the name of a sheet. Empty: the only table or sheet."""

    person: Annotated[str, LengthLimit(200)] = setting("", DELEGATED, stricter=operator.ne)
    """The column, or field of collected requests, that identifies a person, such as `patient`. A person's rows are
    held out together. It can be a job's `group_column`, and `atoll dataset forget NAME --person KEY` finds samples by
    it; see docs/compliance/erasure.md."""

    holdout: Annotated[float, Between(0.01, 0.9)] = setting(0.1, DELEGATED)
    """Share of the rows that models are evaluated on, and not trained on. IDX files of test images, or a subdirectory
    `val` or `test` beside `train`, are used instead if there are some."""

    code: Literal["none", "approved", "signers"] = setting("none", DELEGATED, stricter=allows_less_code)
    """Which code may run on the data: `none` allows the shipped recipes only, `approved` also code whose digest the
    operator has approved at this site, `signers` the code of every job that may be submitted."""

    jobs: Annotated[tuple[str, ...], LengthLimit(256), Each(IS_NAME_OR_STAR)] = setting(
        ("*",), DELEGATED, stricter=allows_fewer
    )
    """Names or ids of the jobs that may use the data; `["*"]` allows every job of the admins. An entry that
    ends in a dash and 8 hexadecimal digits is an id."""

    residency: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_JURISDICTION)] = setting(
        (), DELEGATED, stricter=fewer_places
    )
    """Where parameters trained on the data, and its statistics, may be: jurisdictions and groups, such as
    `["DE", "FR"]`. This site does not take part in jobs whose residency is wider or unrestricted. Empty: anywhere."""

    models: Annotated[tuple[str, ...] | None, LengthLimit(256), Each(IS_MODEL_OR_STAR)] = setting(
        None, DELEGATED, stricter=lambda old, new: allows_fewer(old or (), new or ()), example=["digits"]
    )
    """Models whose new versions may be tested on the held-out part of the data, if their rollout asks for accuracy. Any
    member can learn the accuracy. With a minimum privacy level, they learn whether it is high enough and the number of
    rows, but repeated rollouts can still find it; see docs/compliance/privacy.md. `["*"]` allows every model, but a
    rollout with a `target` then also needs `code = "signers"`. A model with code also needs `code`. Without this key no
    model is tested, and only `collect` lets versions be compared on the samples; `[]` forbids that too."""

    statistics: Columns = setting((), DELEGATED, stricter=allows_fewer)
    """Columns whose statistics admins and submitters may ask for, whatever `code` and `jobs` say: counts, means and
    histograms. `["*"]` allows all columns, `[]` none. The site that asks gets their total over all sites, and must be
    within `residency`; see docs/train/statistics.md."""

    trees: Columns = setting((), DELEGATED, stricter=allows_fewer)
    """Columns on which jobs with the recipe `trees` may train; they bring no code to approve. `["*"]` allows all
    columns, as `code = "signers"` does, and `[]` none. Without secure aggregation, the aggregator sees this site's
    histograms; see docs/train/trees.md."""

    # From here on: the operator's consent to keep requests. Files that delegate data sets did not mean to give it.
    collect: Annotated[str, IS_MODEL_OR_EMPTY] = setting("", FILE_ONLY)
    """The model whose inputs this site may keep as samples, from its own streams and applications. Jobs read those that
    have a label, after the rows of `path` if that is set too; see docs/train/learning.md. With `path`, it is refused if
    another dataset has the same data with other settings, or with a budget."""

    teacher: Annotated[str, IS_MODEL_OR_EMPTY] = setting("", FILE_ONLY)
    """A model served at this site that labels the samples. They are shown as model-labelled."""

    teacher_score: Annotated[float, Between(0.1, 1.0)] = setting(0.5, FILE_ONLY)
    """The least score of a box or class that the teacher gives. A sample whose class is less certain stays without a
    label."""

    classes: Annotated[tuple[str, ...], LengthLimit(1000), Each(LengthLimit(200))] = setting((), FILE_ONLY)
    """The classes that labels may have. Empty: those that the model names, or any if it names none. Use those that the
    model predicts, even if they are `0` and `1`. After you add one, send its refused labels again."""

    label_column: Annotated[str, LengthLimit(200)] = setting("", FILE_ONLY)
    """The column in which jobs find the label of a row or a text. Empty: the column that the model was trained to
    predict, or else `label`."""

    answer_field: Annotated[str, LengthLimit(200)] = setting("", FILE_ONLY)
    """The part of the model's response that labels are compared with, such as `ill` or `result.risk`. Needed only if
    several could be it."""

    feedback_days: Annotated[float, Between(0, 3650)] = setting(0.0, FILE_ONLY)
    """Days for which the requests of applications wait on disk for feedback, in up to half of `disk_mib`. 0: they wait
    for an hour, in memory. `samples_per_day` readings of each device wait too, for `atoll dataset import-log`."""

    delete_waiting: bool = setting(False, FILE_ONLY)
    """Confirms that a lowered or removed `feedback_days` and a lowered `disk_mib` delete requests that already wait.
    Without it, those keep the limits under which they came. It also confirms that a lowered `samples_max` or `disk_mib`
    deletes labelled samples immediately, instead of after seven days."""

    silence: Annotated[str, LengthLimit(200)] = setting("", FILE_ONLY)
    """The label of a request that has had no feedback after `feedback_days`: a class, a number such as `"0"`, or `"[]"`
    for no boxes. Empty: it gets none. If it is no label of the model, requests wait until you correct it, for up to
    `labelled_days`."""

    random_feedback: bool = setting(False, FILE_ONLY)
    """Declares that whether a request gets feedback depends neither on its prediction nor on its label. The site then
    uses feedback even if it looks one-sided."""

    required_cases: Annotated[Path, absolute_path] = setting(
        NO_PATH, FILE_ONLY, example="/srv/failures.csv", is_private=True
    )
    """A CSV file with rows that every candidate must give the right class: the model's columns, and `label`. The site
    declines a candidate that gets one wrong; see docs/publish/comparison.md."""

    train_on_samples: bool = setting(True, FILE_ONLY)
    """Whether jobs and statistics get the labelled samples. With `false`, these only measure and compare models."""

    samples_per_day: Annotated[int, Between(0, 1_000_000)] = setting(200, FILE_ONLY)
    """Samples that are chosen in a day, and four times as many during drift. Requests with feedback and inputs on which
    two versions disagree are kept besides."""

    samples_max: Annotated[int, Between(1, 200_000)] = setting(20_000, FILE_ONLY)
    """The most samples that are kept. Old ones give way to new ones."""

    disk_mib: Annotated[int, Between(1, 1 << 20)] = setting(2048, FILE_ONLY)
    """The most disk space for the samples, MiB."""

    unlabelled_days: Annotated[int, Between(1, 36_500)] = setting(30, FILE_ONLY)
    """Days after which a sample without a label is deleted."""

    labelled_days: Annotated[int, Between(1, 36_500)] = setting(365, FILE_ONLY)
    """Days after which a sample with a label is deleted."""

    decimal: Literal["", "point", "comma"] = setting("", DELEGATED)
    """The decimal mark in the table at `path`: `12.500` is twelve and a half with `point`, and 12500 with `comma`.
    Empty: as its other cells show; see docs/reference/cells.md."""

    dates: Literal["", "dmy", "mdy"] = setting("", DELEGATED)
    """The order of day and month in that table: `01/02/2024` is in February with `dmy`, and in January with `mdy`.
    Empty: as its other cells show."""

    privacy: MinimumPrivacy = section(MinimumPrivacy)

    def collection_terms(self, name: str) -> CollectionTerms:
        """Return what the learning worker may keep for the data set ``name``."""
        return CollectionTerms(
            name, self.collect, *(getattr(self, field.name) for field in fields(CollectionTerms)[2:])
        )

    def local_data(self) -> "LocalData":
        """Return what a trainer reads."""
        from agent.logic.training.trainer_messages import LocalData  # noqa: PLC0415 - commands read settings too

        has_floor = self.privacy.is_set
        needs_approval = self.code == "approved"
        minimum = Minimum(self.privacy.rows_min, self.privacy.persons_min, self.person)
        return LocalData(
            str(self.path),
            self.query,
            self.holdout,
            has_floor=has_floor,
            needs_approval=needs_approval,
            minimum=minimum,
            hidden=self.person if self.collect else "",
            notation=int(parse_notation(self.decimal, self.dates)),
        )
