"""The demo's steps, in order; each prints what it shows and checks that it is so."""

import json
import statistics
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from agent.cli.jobs.status import read_job
from agent.cli.shared.demo_cluster import Cluster, DemoFailed, DemoSite, memory_bytes, until
from agent.drivers.processes.file_confinement import can_confine_files
from agent.features.demo.cli import mnist_partitioning
from agent.features.demo.cli.round_history_checks import check_history, check_masked, compare, counted_names
from agent.features.demo.cli.screen import Screen
from agent.foundation.package_folder import PACKAGE_FOLDER
from agent.logic.bundles.answer_checks import HELD_OUT
from agent.wire.answers.jobs import JobDetails, JobList, JobRow, RoundRow
from agent.wire.answers.members import MemberRow, Members, Peers
from agent.wire.answers.models import ModelList
from agent.wire.answers.routing import RouteExplanation
from agent.wire.answers.status import Status
from agent.wire.answers.streams import SiteStreams

Json = dict[str, Any]
SEED = 1
ACCURACY_MIN = 0.85
"""What six rounds of FedAvg reach on this split with a wide margin; less means that something broke."""
ACCURACY_MIN_DIGITS = 0.6
"""As above for scikit-learn's 1,797 small digits."""
PATIENCE_S = 60.0
"""Limit for what takes a moment on an idle machine."""
TRAINING_S_MAX = 300.0
"""Limit for a round or an export. Trainers have a low priority, so these take minutes on a busy machine."""
DIGITS_MAX = 5000
"""A training set below this size is the fallback."""
EPOCHS_DIGITS = 20
"""One epoch over a site's share of the small digits is only ten steps, too few to learn; with MNIST it is hundreds."""
TEST_IMAGES = 2000
PICTURES, PICTURES_RIGHT_MIN = 20, 13
"""Files that are sent one by one; the model is right for about nine of ten."""
CODE = PACKAGE_FOLDER / "workers" / "training" / "recipes" / "mnist_2nn.py"
"""The job's code. A shipped recipe has the same form as an author's file."""


class Story:
    """The whole demo."""

    def __init__(self, folder: Path | None, mnist: Path | None, rounds: int, *, keep: bool) -> None:
        """``mnist``: folder with the data; ``keep``: leave the sites running."""
        self.screen = Screen()
        self.cluster: Cluster | None = None
        self.figures: Json = {}
        self._folder, self._mnist, self._rounds, self._keep = folder, mnist, rounds, keep
        self._is_over = False
        self._began = time.monotonic()
        self._proven: list[str] = []
        self._killed: DemoSite | None = None
        self._job = ""

    def run(self) -> None:
        """All steps.

        Raises:
            DemoFailed, AtollError: a step did not do what it claims.
        """
        folder = mnist_partitioning.find(self._mnist)
        self._train = mnist_partitioning.read(folder, "train")
        self._test = mnist_partitioning.read(folder, "t10k")
        self.cluster = Cluster(self._folder)
        try:
            self._meet()
            self._serve()
            self._serve_from_hidden_site()
            self._submit()
            self._lose_the_aggregator()
            self._finish()
            self._return()
            self._measure("memory_mib")
        except DemoFailed as failure:
            tails = "\n".join(f"--- {s.name}\n{s.tail()}" for s in self.cluster.sites if s.log.exists())
            raise DemoFailed(f"{failure}\n{tails}") from None
        self._summary()
        self._is_over = True

    def end(self) -> None:
        """Stop the sites and tidy up, unless they are to stay."""
        if self.cluster is None or (self._keep and self._is_over):
            return
        self.cluster.stop()
        if self._is_over:
            self.cluster.remove()

    def figures_json(self) -> str:
        """What was measured, as JSON."""
        return json.dumps(self.figures, indent=2)

    # --- 1 ---------------------------------------------------------------------------------------
    def _meet(self) -> None:
        screen, cluster = self.screen, self._cluster
        screen.step("Five sites, no centre: they find each other")
        shares = mnist_partitioning.split(self._train, len(cluster.sites), SEED)
        for site, share in zip(cluster.sites, shares, strict=True):
            mnist_partitioning.write(site.data, self._train, share)
        screen.say(f"state in {cluster.folder}; {len(self._train)} images dealt out unevenly")
        founder = cluster.founder
        screen.command(f"atoll init --name {founder.name} --jurisdiction {founder.place.jurisdiction} ...")
        cluster.found()
        founder.start()
        _ready(founder)
        for site in cluster.sites[1:]:
            cluster.join(site)
        screen.command("atoll token create ... | atoll join TOKEN       (four times, one token each)")
        began = time.monotonic()
        for site in cluster.sites[1:]:
            site.start()
        with screen.live_members() as view:
            everyone = {site.name for site in cluster.sites}

            def all_see_all() -> bool | None:
                seen = [_alive(site) for site in cluster.sites]
                view.show(_list_members(founder))
                return True if all(names == everyone for names in seen) else None

            _, took_s = until("five sites see each other", PATIENCE_S, all_see_all)
            for site in cluster.sites[1:]:
                _ready(site)
            view.show(_list_members(founder))
        self.figures["discovery_s"] = took_s
        self.figures["all_ready_s"] = time.monotonic() - began
        mechanisms = {
            peer.source
            for site in cluster.sites
            for peer in Peers.read(site.admin.get("/1/peers")).peers
            if peer.outcome == "connected"
        }
        if "mdns" not in mechanisms:
            raise DemoFailed(f"no site was found by mDNS, only by {', '.join(sorted(mechanisms))}")
        self._prove(
            f"each of five sites sees five, {took_s:.1f} s after four processes were started at the same time "
            "(mDNS, gossip and the join token's address; no seeds configured)"
        )
        for site, share in zip(cluster.sites, shares, strict=True):
            most = mnist_partitioning.most_common(self._train, share)
            screen.say(f"{site.name:<8} holds {len(share):>6} images, mostly of {most}")

    # --- 2 ---------------------------------------------------------------------------------------
    def _serve(self) -> None:
        from agent.features.demo.cli import triton_client  # noqa: PLC0415 - numpy and the Triton client

        screen, cluster = self.screen, self._cluster
        screen.step("A real model spreads to the sites that its deployment names")
        model = triton_client.FileTypes.find()
        at, holders, asker = cluster.named("munich"), ("lyon", "milan"), cluster.named("hamburg")
        began = time.monotonic()
        screen.command(f"atoll model push {model.path.name} --name magika --sites {','.join(holders)}   (at {at.name})")
        at.atoll(
            "model",
            "push",
            str(model.path),
            "--name",
            "magika",
            "--version",
            "standard-v3.3",
            "--sites",
            ",".join(holders),
            "--admin-key",
            str(cluster.founder.admin_key),
        )
        self.figures["model_spread_s"] = time.monotonic() - began

        def known() -> list[str] | None:
            rows = ModelList.read(asker.admin.get("/1/models")).models
            sites = [site.name for row in rows if row.name == "magika" for site in row.sites if site.state == "ready"]
            return sites if set(sites) == set(holders) else None

        sites, _ = until(f"{asker.name} knows where magika is served", PATIENCE_S, known)
        screen.say(f"pushed at {at.name}, served at {' and '.join(sites)} after {self.figures['model_spread_s']:.1f} s")
        content = Path(__file__).read_bytes()

        def nearest() -> str:
            return str(RouteExplanation.read(asker.admin.get("/1/route/explain", model="magika")).chosen)

        def agreed() -> tuple[str, triton_client.Classification] | None:
            """Round trips move: what was nearest just before the answer, or is just after it."""
            before = nearest()
            answer = triton_client.file_type(asker.http, model, content)
            chosen = before if answer.served_by == before else nearest()
            return (chosen, answer) if answer.served_by == chosen else None

        (_, answer), _ = until("the nearest site responds", PATIENCE_S, agreed, every_s=0.5)
        if answer.served_by not in holders:
            raise DemoFailed(f"the response came from {answer.served_by!r}, which should not serve magika")
        screen.say(
            f"tritonclient asks {asker.name}: what is {Path(__file__).name}? '{answer.label}', "
            f"served by {answer.served_by} in {answer.took_ms:.1f} ms"
        )
        if answer.label != "python":
            raise DemoFailed(f"magika takes this Python file for {answer.label}")
        self._prove(f"a site without the model had it served by the nearest that has it ({answer.served_by})")

    def _serve_from_hidden_site(self) -> None:
        from agent.features.demo.cli import triton_client  # noqa: PLC0415 - numpy and the Triton client

        screen, cluster = self.screen, self._cluster
        hidden = next(site for site in cluster.sites if site.place.is_hidden)
        screen.step(f"{hidden.name} accepts no calls, like a shop behind a router, and serves all the same")
        network = _read_status(hidden).network
        if not (network and network.hidden) or hidden.has_mesh_port():
            raise DemoFailed(f"{hidden.name} listens for other sites")
        screen.say(f"it has \\[network] inbound = false, and keeps connections to {' and '.join(network.homes)}")
        model, content = triton_client.FileTypes.find(), Path(__file__).read_bytes()
        place = hidden.place.jurisdiction
        screen.say(f"requests labelled {place} may be served only there:")
        rows = []
        for asker in (site for site in cluster.sites if site is not hidden):
            ask = partial(triton_client.file_type, asker.http, model, content, place)
            answer, _ = until(f"{hidden.name} responds {asker.name}", PATIENCE_S, ask)
            if (answer.served_by, answer.label) != (hidden.name, "python"):
                raise DemoFailed(f"{asker.name} got {answer.label!r} from {answer.served_by!r}")
            members = _list_members(asker)
            way = next(row.connection for row in members if row.name == hidden.name)
            rows.append((asker.name, answer.served_by, way, f"{answer.took_ms:.1f}"))
        screen.table(("asked", "served by", "connection", "ms"), rows)
        self._prove(
            f"{hidden.name} (inbound = false) listens at no mesh port, and served magika to the {len(rows)} others"
        )

    # --- 3 ---------------------------------------------------------------------------------------
    def _submit(self) -> None:
        screen, cluster = self.screen, self._cluster
        screen.step("A federated job: the data stays where it is")
        at = cluster.named("utrecht")
        specification, code = cluster.folder / "digits.toml", cluster.folder / "digits.py"
        if can_confine_files():
            code.write_bytes(CODE.read_bytes())
            trained = f'code = "{code.name}"\nclasses = {{ label = {[*"0123456789"]} }}'
            screen.say(f"{code.name} is plain PyTorch; each site runs it confined to its own images")
        else:
            trained = 'recipe = "mnist-2nn"'
            screen.say("this kernel cannot confine PyTorch code of your own: a shipped model instead")
        epochs = 1 if len(self._train) > DIGITS_MAX else EPOCHS_DIGITS
        specification.write_text(
            f'name = "digits"\n{trained}\ndataset = "digits"\npublish = "digits"\n'
            f"rounds = {self._rounds}\nepochs = {epochs}\nbatch = 32\nlearning_rate = 0.1\n"
            f"sites_min = 3\nseed = {SEED}\n\n[privacy]\nsecure_sum = true\n"
        )
        screen.say("secure_sum = true: updates and metrics leave a site masked, and only their sum opens")
        screen.command(f"atoll job submit digits.toml       (at {at.name})")
        self._submitted = time.monotonic()
        at.atoll("job", "submit", str(specification), "--admin-key", str(cluster.founder.admin_key))
        jobs, _ = until("the job is in the catalog", PATIENCE_S, lambda: _list_jobs(at) or None)
        self._job = jobs[-1].id

        def elected() -> JobDetails | None:
            found = read_job(at.admin, self._job)
            return found if found.aggregator else None

        job, _ = until("an aggregator is elected", PATIENCE_S, elected)
        took_s = time.monotonic() - self._submitted
        self.figures["election_s"] = took_s
        self._prove(
            f"job {self._job}: committee {', '.join(job.committee)}; elected {job.aggregator} "
            f"{took_s:.1f} s after the submission"
        )

    # --- 4 ---------------------------------------------------------------------------------------
    def _lose_the_aggregator(self) -> None:
        screen = self.screen
        begun = max(1, self._rounds // 2 - 1)
        of_five: list[float] = []
        of_four: list[float] = []
        with screen.progress(self._rounds) as view:
            self._follow(view.show, lambda job: job.round >= begun, of_five)
            self._measure("memory_training_mib")
            victim, delivered, target = self._catch_in_the_middle()
            victim.kill()
            killed_at = time.monotonic()
            self._killed = victim
            screen.say(
                f"[bold]SIGKILL {victim.name}[/bold], aggregating round {target}; it had the keys for the "
                f"updates of {', '.join(sorted(delivered))}"
            )
            witness = next(s for s in self._cluster.running if s is not victim)

            def next_commit() -> JobDetails | None:
                job = read_job(witness.admin, self._job)
                view.show(job)
                return job if len(job.rounds_done) >= target else None

            job, _ = until(f"round {target} is committed by a successor", TRAINING_S_MAX, next_commit)
            self.figures["kill_to_commit_s"] = time.monotonic() - killed_at
            self._follow(view.show, lambda job: job.round >= self._rounds, of_four)
        committed = job.rounds_done[target - 1]
        lost = delivered - {victim.name} - counted_names(committed)
        if lost:
            raise DemoFailed(f"round {target} was committed without the updates of {', '.join(lost)}")
        self._prove(
            f"{committed.aggregator} took over in election {committed.epoch} and committed round "
            f"{target}, {self.figures['kill_to_commit_s']:.1f} s after the kill"
        )
        self._prove(
            "the updates that living sites had offered to the dead one were all counted: "
            f"{', '.join(sorted(counted_names(committed)))}"
        )
        self.figures["round_s"] = statistics.median(of_five or of_four or [0.0])

    def _follow(
        self, show: Callable[[JobDetails], None], is_done: Callable[[JobDetails], bool], times: list[float]
    ) -> None:
        """Show the job until ``is_done``; the durations of whole rounds go to ``times``."""
        last, since = -1, time.monotonic()

        def look() -> bool | None:
            nonlocal last, since
            site = next(s for s in self._cluster.running if s is not self._killed)
            job = read_job(site.admin, self._job)
            show(job)
            if job.state == "failed":
                raise DemoFailed(f"the job failed: {job.reason}")
            if is_next := job.round != last:
                now = time.monotonic()
                if last >= 1:
                    times.append((now - since) / (job.round - last))
                last, since = job.round, now
            return is_done(job) or (False if is_next else None)

        while not until("the job moves on", TRAINING_S_MAX, look)[0]:
            pass  # each round has this time

    def _catch_in_the_middle(self) -> tuple[DemoSite, set[str], int]:
        """Wait until the aggregator has the keys of some, but not all, of a round's updates.

        Returns the aggregator, the sites whose keys it has, and the round.
        """

        def look() -> tuple[DemoSite, set[str], int] | None:
            site = self._cluster.running[0]
            listed = _list_jobs(site)  # for a whole job, the site would ask the others
            name = next((row.aggregator for row in listed if row.id == self._job), None)
            if name is None:
                return None
            aggregator = self._cluster.named(name)
            job = read_job(aggregator.admin, self._job)
            if job.round >= self._rounds:
                raise DemoFailed("all rounds were over before one could be disturbed; try --rounds 20")
            states = {p.name: p.state for p in job.participants}
            has = {n for n, state in states.items() if state == "fetched"}
            is_waiting = any(state in ("training", "offered", "invited") for state in states.values())
            return (aggregator, has, job.round + 1) if has - {name} and is_waiting else None

        found, _ = until("a round is half collected", TRAINING_S_MAX, look, every_s=0.05)
        return found

    # --- 5 ---------------------------------------------------------------------------------------
    def _finish(self) -> None:
        from agent.features.demo.cli import triton_client  # noqa: PLC0415 - numpy and the Triton client

        screen, cluster = self.screen, self._cluster
        screen.step("What was learned is published and served everywhere")
        survivors = [site for site in cluster.running if site is not self._killed]

        def served() -> dict[str, str] | None:
            digests = {site.name: _digest(site) for site in survivors}
            return {n: d for n, d in digests.items() if d} if all(digests.values()) else None

        digests, _ = until("every living site serves the new model", TRAINING_S_MAX, served)
        self.figures["submit_to_served_s"] = time.monotonic() - self._submitted
        if len(set(digests.values())) != 1:
            raise DemoFailed(f"the sites serve different bytes: {digests}")
        self._digest = next(iter(digests.values()))
        job = read_job(survivors[0].admin, self._job)
        screen.say(f"exported to ONNX by {job.aggregator} and compared with PyTorch before the commit")
        self._compare_databases(survivors)
        self._images = mnist_partitioning.Images(
            self._test.side, self._test.pixels[: TEST_IMAGES * self._test.side**2], self._test.labels[:TEST_IMAGES]
        )
        rows = [self._score(triton_client, site) for site in survivors]
        screen.table(("asked", "served by", "held-out images", "accuracy", "ms an image"), rows)
        self._prove(f"{len(survivors)} sites serve digits {self._digest[:12]} from their own worker")
        if job.code:
            self._ask_with_pictures(job, survivors[0], survivors[-1])
            self._stream(survivors[0])

    def _ask_with_pictures(self, job: JobDetails, runner: DemoSite, asker: DemoSite) -> None:
        """Let one site run the job's ``predict``, and send files to another."""
        from agent.features.demo.cli.image_client import ask  # noqa: PLC0415 - Pillow

        if job.final is None or job.final.answers_checked_on != HELD_OUT:
            raise DemoFailed("no site has checked the model's predictions before it was published")
        self.screen.command(f"atoll code approve {job.code[:12]}       (at {runner.name})")
        runner.atoll("code", "approve", job.code)
        self.screen.command(f"curl http://{asker.http}/v2/models/digits/ask --data-binary @digit.png")
        asking = partial(ask, asker.http, "digits", self._images)
        until(f"{runner.name} runs the job's predict", TRAINING_S_MAX, lambda: asking(0))
        labels = self._images.labels[:PICTURES]
        right = sum((asking(at) or {}).get("class") == str(label) for at, label in enumerate(labels))
        if right < PICTURES_RIGHT_MIN:
            raise DemoFailed(f"predict names only {right} of {PICTURES} images correctly")
        self._prove(
            f"predict names {right} of {PICTURES} PNG files correctly; before it was published,"
            f" {job.final.answers_checked_by} sites compared its predictions with the evaluation, "
            "for all their held-out images"
        )

    def _stream(self, site: DemoSite) -> None:
        """Let the new model watch a folder at the site that runs its ``predict``."""
        from agent.features.demo.cli.image_client import png  # noqa: PLC0415 - Pillow

        screen, cluster = self.screen, self._cluster
        screen.step("A stream: images in, events out")
        inbox, file = cluster.folder / "inbox", cluster.folder / "scans.toml"
        inbox.mkdir()
        site.config.write_text(f'{site.config.read_text()}\n[sources.scanner]\nurl = "{inbox}"\n')
        site.atoll("reload")
        screen.say(f"{site.name} has a source: the directory {inbox}, which gets {PICTURES} PNG files")
        for number in range(PICTURES):
            (inbox / f"{number}.png").write_bytes(png(self._images, number))
        file.write_text('[stream.scans]\nsource = "scanner"\nmodel = "digits"\nevents = "all"\n')
        screen.command(f"atoll apply {file.name}; atoll stream watch scans")
        site.atoll("apply", str(file), "--admin-key", str(cluster.founder.admin_key))

        def analysed() -> bool | None:
            return (
                any(
                    (stream.events or 0) >= PICTURES
                    for stream in SiteStreams.read(site.admin.get("/1/streams")).streams
                )
                or None
            )

        until("the stream has analysed all files", PATIENCE_S, analysed)
        printed = site.atoll("stream", "watch", "scans", "--after", "0", "--count", str(PICTURES), "--json")
        rows = [
            (
                event["id"],
                event["file"],
                event["answer"]["class"],
                str(self._images.labels[int(Path(event["file"]).stem)]),
            )
            for event in map(json.loads, printed.splitlines())
        ]
        screen.table(("event", "file", "prediction", "true digit"), rows[:5])
        if (right := sum(answer == true for *_, answer, true in rows)) < PICTURES_RIGHT_MIN:
            raise DemoFailed(f"the stream names only {right} of {PICTURES} images correctly")
        self._prove(f"a stream made an event of each of {PICTURES} files; {right} name the right digit")

    def _score(self, triton_client: Any, site: DemoSite) -> tuple[object, ...]:
        one = mnist_partitioning.Images(self._test.side, self._test.image(0), self._test.labels[:1])

        def answers_itself() -> bool | None:
            """Control tells the gateway of a new model within a moment, not at once."""
            return triton_client.classify(site.http, "digits", one).served_by == {site.name} or None

        until(f"{site.name} responds from its own worker", PATIENCE_S, answers_itself)
        score = triton_client.classify(site.http, "digits", self._images)
        least = ACCURACY_MIN if len(self._train) > DIGITS_MAX else ACCURACY_MIN_DIGITS
        if score.accuracy < least:
            raise DemoFailed(f"{site.name} is right in {score.accuracy:.1%} of cases only")
        if score.served_by != {site.name}:
            raise DemoFailed(f"{site.name} let {', '.join(score.served_by)} respond")
        self.figures["accuracy"] = score.accuracy
        return (site.name, ", ".join(score.served_by), score.total, f"{score.accuracy:.4f}", f"{score.image_ms:.3f}")

    def _compare_databases(self, survivors: list[DemoSite]) -> None:
        """Rounds as two sites' own databases have them."""
        first, second = survivors[0], survivors[-1]

        def complete() -> tuple[list[RoundRow], list[RoundRow]] | None:
            one = read_job(first.admin, self._job).rounds_done
            two = read_job(second.admin, self._job).rounds_done
            return (one, two) if len(one) == len(two) == self._rounds else None

        (one, two), _ = until("both databases hold every round", PATIENCE_S, complete)
        check_history(one)
        compare(one, two)
        rows = [
            (
                r.round,
                r.epoch,
                r.aggregator,
                ", ".join(sorted(counted_names(r))),
                sum(c.samples for c in r.counted),
                r.contributions[:12],
            )
            for r in one
        ]
        self.screen.table(
            ("round", "election", "aggregator", "updates counted", "samples", "contributions"),
            rows,
            title=f"committed rounds, read from the databases of {first.name} and {second.name} (equal)",
        )
        self._prove("no update was counted twice, no round is missing, both databases agree")
        check_masked(one)
        self._prove("the rounds have the accuracy of all sites together, and that of no single site")

    # --- 6 ---------------------------------------------------------------------------------------
    def _return(self) -> None:
        from agent.features.demo.cli import triton_client  # noqa: PLC0415 - numpy and the Triton client

        screen, victim = self.screen, self._killed
        assert victim is not None
        screen.step(f"{victim.name} comes back")
        began = time.monotonic()
        victim.start()
        _ready(victim)
        until(f"{victim.name} serves the new model", PATIENCE_S, lambda: _digest(victim) or None)
        self.figures["return_s"] = time.monotonic() - began
        if _digest(victim) != self._digest:
            raise DemoFailed(f"{victim.name} serves {_digest(victim)[:12]}, the others {self._digest[:12]}")
        row = self._score(triton_client, victim)

        def caught_up() -> bool | None:
            done = read_job(victim.admin, self._job).rounds_done
            return True if len(done) == self._rounds else None

        until(f"{victim.name} knows every round", PATIENCE_S, caught_up)
        self._prove(
            f"{self.figures['return_s']:.1f} s after its start it serves the same digest "
            f"{self._digest[:12]} (accuracy {row[3]}) and knows all {self._rounds} rounds"
        )

    # --- 7 ---------------------------------------------------------------------------------------
    def _measure(self, figure: str) -> None:
        """Memory of each process of one site, now."""
        site = self._cluster.running[0]
        processes = _read_status(site).processes
        self.figures[figure] = {
            process.name.split()[0]: round(memory_bytes(process.pid) / 2**20, 1) for process in processes if process.pid
        }

    def _summary(self) -> None:
        figures, screen = self.figures, self.screen
        figures["total_s"] = time.monotonic() - self._began
        screen.step("Summary")
        memory = ", ".join(f"{name} {mib:.0f}" for name, mib in figures["memory_mib"].items())
        rows = [
            ("five sites see each other", f"{figures['discovery_s']:.1f} s"),
            ("model pushed and served at two sites", f"{figures['model_spread_s']:.1f} s"),
            ("aggregator elected after submission", f"{figures['election_s']:.1f} s"),
            ("a round (median)", f"{figures.get('round_s', 0.0):.2f} s"),
            ("aggregator killed to next commit", f"{figures['kill_to_commit_s']:.1f} s"),
            ("job submitted to model served everywhere", f"{figures['submit_to_served_s']:.1f} s"),
            ("killed site restarted to serving", f"{figures['return_s']:.1f} s"),
            ("accuracy on held-out images", f"{figures['accuracy']:.4f}"),
            ("digest served at all five sites", self._digest[:24]),
            ("memory of a site, MiB (PSS)", memory),
            ("the whole demo", f"{figures['total_s']:.0f} s"),
        ]
        screen.table(("measured", ""), rows)
        for text in self._proven:
            screen.proven(text)
        if self._keep:
            self._suggest_commands()

    def _suggest_commands(self) -> None:
        screen, cluster = self.screen, self._cluster
        site = cluster.founder
        screen.say("\nThe sites go on running. Try:")
        for verb in (
            "status",
            "members",
            "peers --why",
            "model list",
            f"job show {self._job}",
            "route explain magika",
            "doctor",
        ):
            screen.command(f"atoll {verb} --config {site.config}")
        screen.command(f"curl http://{site.http}/v2/models/digits")
        pids = " ".join(str(s.process.pid) for s in cluster.running if s.process is not None)
        screen.say("and stop them with:")
        screen.command(f"kill {pids}; rm -r {cluster.folder}")

    def _prove(self, text: str) -> None:
        self._proven.append(text)
        self.screen.proven(text)

    @property
    def _cluster(self) -> Cluster:
        assert self.cluster is not None, "made before the first step"
        return self.cluster


def _ready(site: DemoSite) -> None:
    def look() -> bool | None:
        if site.process is not None and site.process.poll() is not None:
            raise DemoFailed(f"the daemon of {site.name} ended:\n{site.tail()}")
        status = _read_status(site)
        return None if status.state == "starting" else True

    until(f"{site.name} is ready", PATIENCE_S, look)


def _alive(site: DemoSite) -> set[str]:
    members = _list_members(site)
    return {row.name for row in members if row.status == "alive"}


def _digest(site: DemoSite) -> str:
    """The digest of the ``digits`` model that is ready at the site; empty if none is."""
    models = _read_status(site).models
    versions = (model for model in models if model.name == "digits" and not model.version.endswith("-load"))
    return next((model.digest for model in versions if model.state == "ready"), "")


def _list_members(site: DemoSite) -> list[MemberRow]:
    return list(Members.read(site.admin.get("/1/members")).members)


def _list_jobs(site: DemoSite) -> list[JobRow]:
    return JobList.read(site.admin.get("/1/jobs")).jobs


def _read_status(site: DemoSite) -> Status:
    return Status.read(site.admin.get("/1/status"))
