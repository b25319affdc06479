"""Asks a site of the cluster a question, signed with the admin key if it is another one than this."""

import argparse
import json
from typing import Any, cast

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.shared.catalog_document_submission import load_signer
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.foundation.ids import SiteId
from agent.foundation.json_object import read_as
from agent.logic.identity.admin_challenges import sign_question
from agent.wire.question_types import Challenge
from agent.wire.questions import CHALLENGE, Answer, Arguments, Question

HERE = "-"
"""Means this site in paths of the admin API."""


class SiteAsker:
    """Asks one site several questions; reads the admin key once."""

    def __init__(self, args: argparse.Namespace, site: str | None) -> None:
        """``site``: its name; None: this one."""
        self._args, self._name = args, site or HERE
        self._path = f"/1/sites/{self._name}"
        self._client: AdminClient = admin_client(args)
        self._key: Ed25519PrivateKey | None = None

    def ask(self, question: Question[Arguments, Answer], arguments: Arguments) -> Answer:
        """The site's answer.

        Raises:
            ConfigError: it is another site, and there is no admin key here.
            TooOld: its release does not know the question.
            AtollError: that site or this one does not answer, or declines.
        """
        text = json.dumps(arguments)
        body: dict[str, Any] = {"arguments": text}
        found = Challenge.read(self._client.post(f"{self._path}/{CHALLENGE.name}"))
        if found.challenge:
            self._key = self._key or load_signer(self._args)
            site, challenge = bytes.fromhex(found.site), bytes.fromhex(found.challenge)
            proof = sign_question(self._key, self._name, SiteId(site), question.name, challenge, text.encode())
            body["proof"] = {
                "author": proof.author.hex(),
                "challenge": proof.challenge.hex(),
                "signature": proof.signature.hex(),
            }
        answer = self._client.post(f"{self._path}/{question.name}", body)
        return cast("Answer", read_as(question.answer, answer))
