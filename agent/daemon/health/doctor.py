"""The checks of ``atoll doctor`` that need the running agent."""

from collections.abc import Callable

from aiohttp import web

from agent.catalog.hybrid_clock import DIFFERS_MS
from agent.daemon.admin_context import AdminContext
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.core.reachability import NAMED_MAX, Check, outbound_check
from agent.daemon.core.site_names import name_of
from agent.daemon.health import limit_usage, removed_key_checks
from agent.daemon.health.reload_and_restart import waiting_for_restart
from agent.drivers.system.clock import monotonic_s


class AdminDoctor:
    """Runs the checks of one site."""

    def __init__(self, parts: AdminContext) -> None:
        self._parts = parts
        self.more_checks: list[Callable[[], Check]] = []
        """Checks of parts that start later."""

    async def doctor(self) -> list[Json]:
        """Run all checks. Keys of each: check, ok (bool), evidence, mend."""
        parts = self._parts
        isolated = parts.site.is_isolated
        workers, gateway = parts.inference.workers, parts.inference.gateway
        now, store_troubles = monotonic_s(), parts.store_troubles()
        checks = [
            ("members", not isolated, self._members_evidence(isolated=isolated), "look at atoll peers --why"),
            *(
                (
                    one.child.name.replace("-", " "),
                    one.child.state == "running" and not one.child.unsteady(now),
                    one.child.unsteady(now) or one.child.state,
                    "see the journal",
                )
                for one in workers.shared.workers
            ),
            (
                "gateway",
                gateway.state == "running" and not gateway.unsteady(now),
                gateway.unsteady(now) or gateway.state,
                "see the journal",
            ),
            (
                "sandbox",
                "none" not in workers.shared.sandbox,
                workers.shared.sandbox,
                "use a kernel with Landlock (5.13 or later) and seccomp",
            ),
            ("database", not store_troubles, "; ".join(store_troubles) or "sound", "free disk space; check the disk"),
            (
                "voting",
                not parts.site.site_jobs.barred_because,
                parts.site.site_jobs.barred_because or "this site votes in training jobs",
                "drain this site, remove its state folder and join again",
            ),
            (
                "clock",
                abs(parts.site.clock_ahead_s) < DIFFERS_MS / 1000,
                f"{parts.site.clock_ahead_s:+.0f} s from the median of {parts.site.clocks_heard} members",
                "set it here or there: documents stamped 300 s ahead are refused; timedatectl status",
            ),
        ]
        checks += [outbound_check(parts.site, parts.obstacles()), parts.models.check()]
        checks.append(self._blobs_check())
        checks += [parts.site.duplicates.check(monotonic_s()), *parts.renewing.checks()]
        checks += [*parts.admin_trust.checks(), *parts.applications.checks()]
        checks += removed_key_checks.checks(parts.site)
        checks += [
            ("code of models", False, text, "its log says why: atoll model logs") for text in workers.crash_loops(now)
        ]
        checks += [("trainers", False, text, "") for text in parts.trainers.memory.reports()]
        checks += [(f"hardware: {text[:40]}", False, text, "") for text in parts.hardware.findings]
        mend = (
            "keep both logs (atoll audit export), and ask who had access to that machine; if it was restored"
            " from a backup, `atoll audit accept NAME` ends this"
        )
        checks += [("audit log", False, text, mend) for text in parts.witnessing.reasons()]
        checks += [check() for check in self.more_checks]
        found = [
            {"check": name, "ok": ok, "evidence": evidence, "mend": "" if ok else mend}
            for name, ok, evidence, mend in checks
        ]
        found += [
            {"check": name, "ok": ok, "evidence": evidence, "mend": mend}
            for name, ok, evidence, mend in parts.network.findings(now)
        ]
        found += [{"check": name, "ok": True, "evidence": text, "mend": mend} for name, text, mend in self._advice()]
        return found + limit_usage.checks(limit_usage.uses(parts.site, parts.audit, parts.applications.here))

    def _members_evidence(self, *, isolated: bool) -> str:
        others = [*self._parts.site.swim.members()]
        if not isolated:
            return f"{len(others)} other sites known"
        named = ", ".join(name_of(self._parts.site, site) for site in others[:NAMED_MAX])
        more = ", ..." * (len(others) > NAMED_MAX)
        heard = f"none of {len(others)} other sites is heard: {named}{more}"
        return "; ".join([heard, *self._parts.renewing.reasons(others)])  # it may have been revoked

    def _blobs_check(self) -> Check:
        found = self._parts.site.blob_retention.damaged()
        mend = "push the same model file again; other sites make the files of jobs again"
        return "blobs", not found, "; ".join(found) or "none is known to be damaged", mend

    def _advice(self) -> list[tuple[str, str, str]]:
        """Things that work, but not as the operator intended: name of the check, evidence, remedy."""
        inference, site = self._parts.inference, self._parts.site
        found = [
            ("heat or power", text, "clean fans and filters, cool the room, or give the machine a larger power budget")
            for text in self._parts.sensors.reasons()
        ]
        found += [
            (
                "fallback",
                text,
                "is the GPU there (nvidia-smi), and do `gpu` above and the model's notes say what it lacks?",
            )
            for text in inference.workers.fallbacks()
        ]
        found += [
            (
                "model servers",
                text,
                "start that server, or correct its address in [upstreams]; for llama-server see atoll model logs",
            )
            for text in inference.workers.waiting()
        ]
        found += [
            ("rollout", text, "publish a better version, or try again: atoll rollout resume MODEL --again")
            for text in site.site_blobs.rollouts.rollback_reasons()
        ]
        mend = "an admin changes the document, or the operator here [fleet]: atoll settings status"
        found += [("fleet settings", text, mend) for text in self._parts.settings_reasons()]
        found += removed_key_checks.advice(site)
        if waiting := waiting_for_restart(self._parts.needs_restart()):
            found.append(("restart", waiting, f"atoll restart {site.identity.claims.name}"))
        return found + [
            ("upgrade", text, "atoll upgrade status; atoll upgrade resume --again tries once more")
            for text in site.upgrade.reasons()
        ]

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def show(_: web.Request) -> web.Response:
            return answer({"checks": await self.doctor()})

        return [web.get("/1/doctor", show)]
