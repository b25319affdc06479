"""The identity folder: a site's keys and certificates on disk.

Private keys are in files that only their owner can read, and are never copied or logged. A folder is complete
or absent: founding builds a sibling folder and renames it, and joining writes ``chain.pem`` last, so a site
without that file has not joined.

=========================  =========================================================================
file                       holds
=========================  =========================================================================
``site.key``               the site's Ed25519 key (PKCS8 PEM); its hash is the site's id
``gossip.key``             the site's X25519 key (PKCS8 PEM)
``chain.pem``              the site's certificate, then its issuer's
``root.pem``               the cluster's root certificate
``trust.log``              the trust log as of founding or joining; the store's table takes over
``issuer.key, .pem``       on sites that admit others
``issuer.new.key``         made here, and not certified by the root yet
``admin.key``              where an operator works: signs documents and revocations
``operator/root.key``      encrypted; move it (with ``operator/root.pem``) off the site
``operator/passphrase``    of the root key, only at the local site of ``atoll serve``, until it admits others
=========================  =========================================================================
"""

import contextlib
import hashlib
import hmac
import os
import shutil
import stat
from base64 import b64encode
from collections.abc import Collection, Iterator
from dataclasses import field, replace
from datetime import datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.file_descriptors import open_without_link
from agent.drivers.system.platforms import IS_WINDOWS, is_root
from agent.drivers.system.state_files import read_owner, remove_file, replace_file
from agent.foundation.errors import AtollError, ConfigError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.randomness import Entropy
from agent.foundation.text_file_encoding import plain_pem
from agent.logic.identity.certificates import (
    Identity,
    IssuerKey,
    RootKey,
    cluster_id,
    issue_site,
    key_id,
    make_issuer,
    make_root,
    read_issuer,
    read_passport,
    site_id,
)
from agent.logic.identity.claims import Claims, check_place
from agent.logic.identity.passphrase_normalization import PASSPHRASE_CHARS_MIN, candidates
from agent.logic.identity.trust_log import TrustLog
from agent.logic.identity.trust_log_entries import Genesis
from agent.logic.identity.trust_log_signing import sign_entry
from agent.wire.membership_records import CertificateChain, PackedTrustLog
from agent.wire.messagepack_codec import pack, unpack

FILE_BYTES_MAX = 16 << 20
"""The largest file here is the trust log."""

_PENDING_ISSUER = "issuer.new.key"
_STORED_PASSPHRASE = "operator/passphrase"  # noqa: S105 - the file's name
_FOLDER = 0o700
_SCRYPT_N, _SCRYPT_R, _SCRYPT_P = 2**15, 8, 1


class SiteKeys(Struct):
    """The keys and certificates of one identity folder. They match each other, but may have expired."""

    directory: Path
    identity: Identity
    site_private: Ed25519PrivateKey = field(repr=False)
    gossip_private: X25519PrivateKey = field(repr=False)
    chain: tuple[bytes, ...] = field(repr=False)
    """Leaf, then issuer; DER."""
    root: bytes = field(repr=False)
    """DER."""
    trust: tuple[bytes, ...] = field(repr=False)
    """Packed trust log entries at the time of founding or joining."""
    issuer: IssuerKey | None = field(repr=False)
    admin: Ed25519PrivateKey | None = field(repr=False)

    @property
    def site(self) -> SiteId:
        """This site's id."""
        return self.identity.site

    @property
    def cluster(self) -> bytes:
        """The cluster's id (SHA-256 of the root's SPKI)."""
        return self.identity.claims.cluster

    @property
    def training_secret(self) -> bytes:
        """Seeds the random numbers of jobs; it follows from the site's key, so it survives restarts and backups."""
        return hmac.digest(self.site_private.private_bytes_raw(), b"atoll training", "sha256")

    @property
    def passport(self) -> CertificateChain:
        """The certificate chain that this site shows to others."""
        return CertificateChain(self.chain)


class Certificates(Struct):
    """Whose an identity folder is, also if it has no private keys."""

    identity: Identity
    passport: CertificateChain = field(repr=False)
    root: bytes = field(repr=False)


class FoundingResult(Struct):
    """A new cluster with one site."""

    keys: SiteKeys
    root_key: Path
    """The encrypted root key, which the operator should move off the site."""
    admin_key: Path


class JoinKeys(Struct):
    """The keys of a site that has not joined yet."""

    site_private: Ed25519PrivateKey = field(repr=False)
    gossip_private: X25519PrivateKey = field(repr=False)


class _StoredTrust(Struct):
    entries: PackedTrustLog


# --- founding and joining ------------------------------------------------------------------------
def found_cluster(
    directory: Path,
    *,
    name: str,
    region: str,
    tier: str,
    jurisdiction: str,
    roles: tuple[str, ...],
    passphrase: str | None,
    now: datetime,
    jurisdictions: tuple[str, ...] = (),
    entropy: Entropy = os.urandom,
) -> FoundingResult:
    """Create a cluster: root, first issuer, first admin and first site, all in ``directory``.

    Args:
        directory: the identity folder; must be missing or empty.
        name: of the site; its certificate will contain it, with region, tier, jurisdiction and roles.
        region: see ``name``.
        tier: edge, regional or core.
        jurisdiction: see ``name``.
        roles: see ``name``.
        passphrase: encrypts the root key; at least ``PASSPHRASE_CHARS_MIN`` characters. With None, a random one is
            stored beside the key until ``replace_stored_passphrase``.
        now: wall-clock time, with time zone.
        jurisdictions: the only ones that issuers may certify; empty = any.
        entropy: the system's source of random bytes.

    Raises:
        ConfigError: the folder is in use or cannot be written, or the passphrase is too short.
        UsageError: a name or label cannot be used.
    """
    known_tier = check_place(name, region, tier, jurisdiction, roles)
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise _in_use(directory)
    is_stored = passphrase is None
    if passphrase is None:
        passphrase = entropy(32).hex()
    if len(passphrase) < PASSPHRASE_CHARS_MIN:
        raise ConfigError(
            "the passphrase of the root key is too short",
            why=(
                f"it needs {PASSPHRASE_CHARS_MIN} characters; "
                "anybody who gets the file can try passphrases without limit"
            ),
            mend="choose a longer one",
        )
    root = make_root(entropy, now)
    issuer = make_issuer(root, entropy, now)
    site = Ed25519PrivateKey.from_private_bytes(entropy(32))
    admin = Ed25519PrivateKey.from_private_bytes(entropy(32))
    gossip = X25519PrivateKey.from_private_bytes(entropy(32))
    cluster = cluster_id(root.certificate)
    gossip_raw = gossip.public_key().public_bytes_raw()
    claims = Claims(cluster, name, region, known_tier, jurisdiction, roles, gossip_raw)
    leaf = issue_site(issuer, site.public_key(), claims, now)
    log = TrustLog(cluster)
    admin_raw = admin.public_key().public_bytes_raw()
    founder = bytes(site_id(site.public_key()))
    action = Genesis(root.certificate, issuer.certificate, admin_raw, jurisdictions, founder)
    genesis = sign_entry(log, action, root.private_key, now)
    log.append(genesis)
    staged = directory.with_name(directory.name + ".founding")
    with _as_config_error(directory):
        shutil.rmtree(staged, ignore_errors=True)  # left by an interrupted founding
        staged.mkdir(mode=_FOLDER, parents=True)
        (staged / "operator").mkdir(mode=_FOLDER)
        root_pem = _pem(root.certificate)
        _write(staged / "site.key", _private_pem(site))
        _write(staged / "gossip.key", _private_pem(gossip))
        _write(staged / "issuer.key", _private_pem(issuer.private_key))
        _write(staged / "issuer.pem", _pem(issuer.certificate))
        _write(staged / "admin.key", _private_pem(admin))
        _write(staged / "operator" / "root.key", _encrypted_pem(root.private_key, passphrase))
        _write(staged / "operator" / "root.pem", root_pem)
        if is_stored:
            _write(staged / _STORED_PASSPHRASE, passphrase.encode())
        _write(staged / "root.pem", root_pem)
        _write(staged / "trust.log", pack(_StoredTrust((genesis,))))
        _write(staged / "chain.pem", _pem(leaf, issuer.certificate))
        staged.rename(directory)
        synced(directory.parent)
    return FoundingResult(load(directory), directory / "operator" / "root.key", directory / "admin.key")


def has_stored_passphrase(directory: Path) -> bool:
    """Whether the root key's passphrase lies beside it, so that nothing but the folder's mode protects the key."""
    return (directory / _STORED_PASSPHRASE).exists()


def replace_stored_passphrase(directory: Path, passphrase: str) -> None:
    """Encrypt the root key with a person's passphrase, and delete the stored one.

    Raises:
        ConfigError: the key does not open, or the folder cannot be written.
    """
    path, stored = directory / "operator" / "root.key", directory / _STORED_PASSPHRASE
    root = load_root(path, _read(stored, is_private=True).decode(errors="replace"))
    with _as_config_error(directory):
        _write(path, _encrypted_pem(root.private_key, passphrase))
        remove_file(stored)


def certify_own(keys: SiteKeys, claims: Claims, now: datetime) -> SiteKeys:
    """Give an issuer that does not run a new certificate with these claims.

    Raises:
        ConfigError: the site is no issuer, or the folder cannot be written.
    """
    if keys.issuer is None:
        raise _damaged(keys.directory / "issuer.key", "it or its certificate is missing")
    leaf = issue_site(keys.issuer, keys.site_private.public_key(), claims, now)
    return store_chain(keys, (leaf, keys.issuer.certificate))


def prepare_join(directory: Path) -> JoinKeys:
    """Create the keys of a joining site, or load those of an interrupted join.

    With the same keys a join whose answer was lost can be repeated.

    Raises:
        ConfigError: the folder already holds a member's identity, or is damaged.
    """
    if (directory / "chain.pem").exists():
        raise _in_use(directory)
    with _as_config_error(directory):
        directory.mkdir(mode=_FOLDER, parents=True, exist_ok=True)
        directory.chmod(_FOLDER)
        if is_root() and directory.stat().st_uid == 0:
            # At a first boot, the agent's service starts while root still joins.
            owner = directory.parent.stat()
            os.chown(directory, owner.st_uid, owner.st_gid, follow_symlinks=False)
        if not (directory / "site.key").exists():
            _write(directory / "site.key", _private_pem(Ed25519PrivateKey.generate()))
        if not (directory / "gossip.key").exists():
            _write(directory / "gossip.key", _private_pem(X25519PrivateKey.generate()))
    return JoinKeys(_load_ed25519(directory / "site.key"), _load_x25519(directory / "gossip.key"))


def complete_join(directory: Path, *, chain: tuple[bytes, ...], root: bytes, trust: tuple[bytes, ...]) -> SiteKeys:
    """Store the issuer's answer, which ``agent.logic.identity.join_tokens.accept_reply`` has verified.

    Raises:
        ConfigError: the folder cannot be written, or the answer is not for the keys in it.
    """
    with _as_config_error(directory):
        _write(directory / "root.pem", _pem(root))
        _write(directory / "trust.log", pack(_StoredTrust(trust)))
        _write(directory / "chain.pem", _pem(*chain))
    return load(directory)


def store_chain(keys: SiteKeys, chain: tuple[bytes, ...]) -> SiteKeys:
    """Store a renewed certificate; return the updated keys.

    The keys do not change, so after a power failure the folder still matches.

    Raises:
        ConfigError: the folder cannot be written.
        Malformed, Refused: the chain belongs to another cluster; nothing was written.
    """
    renewed = read_passport(CertificateChain(chain), keys.root)
    own = keys.identity
    if (renewed.site, renewed.claims.gossip_key) != (own.site, own.claims.gossip_key):
        raise ConfigError("the renewed certificate is for another key", mend="renew again")
    with _as_config_error(keys.directory):
        _write(keys.directory / "chain.pem", _pem(*chain))
    return replace(keys, chain=chain, identity=renewed)


def reload_chain(keys: SiteKeys) -> SiteKeys:
    """Reload the certificate after another process has renewed it.

    Raises:
        ConfigError: the file is missing or damaged, or is not for these keys.
    """
    path = keys.directory / "chain.pem"
    chain, identity = _load_chain(path, keys.root)
    own = keys.identity
    if (identity.site, identity.claims.gossip_key) != (own.site, own.claims.gossip_key):
        raise _damaged(path, "it does not certify this site's keys")
    return replace(keys, chain=chain, identity=identity)


def prepare_issuer(keys: SiteKeys, removed: Collection[bytes] = ()) -> Ed25519PrivateKey:
    """Return the key with which this site is or may become an issuer; durable when this returns.

    That is the certified key if there is one, else a new key in ``issuer.new.key`` that waits for its
    certificate. A key in ``removed`` is never used again.

    Raises:
        ConfigError: the folder cannot be read or written.
    """
    if keys.issuer is not None and key_id(keys.issuer.private_key.public_key()) not in removed:
        return keys.issuer.private_key
    path = keys.directory / _PENDING_ISSUER
    with _as_config_error(keys.directory):
        if path.exists():
            made = _load_ed25519(path)
            if key_id(made.public_key()) not in removed:
                return made
        made = Ed25519PrivateKey.generate()
        _write(path, _private_pem(made))
    return made


def pending_issuer(keys: SiteKeys) -> Ed25519PrivateKey | None:
    """Return the key that waits for its certificate, else the certified one.

    Raises:
        ConfigError: the file cannot be used.
    """
    path = keys.directory / _PENDING_ISSUER
    if path.exists():
        return _load_ed25519(path)
    return None if keys.issuer is None else keys.issuer.private_key


def store_issuer(keys: SiteKeys, issuer: IssuerKey) -> SiteKeys:
    """Store a certified issuer key, which makes this site an issuer.

    Raises:
        ConfigError: the folder cannot be written.
        Malformed, Refused: this cluster's root has not certified it; nothing was written.
    """
    if read_issuer(issuer.certificate, keys.root) != key_id(issuer.private_key.public_key()):
        raise ConfigError("the issuer certificate is for another key", mend="certify this one")
    with _as_config_error(keys.directory):
        # The old certificate is deleted first, so that key and certificate never mismatch. A key
        # without certificate is ignored (``_load_issuer``).
        if keys.issuer is None or keys.issuer.private_key != issuer.private_key:
            (keys.directory / "issuer.pem").unlink(missing_ok=True)
        _write(keys.directory / "issuer.key", _private_pem(issuer.private_key))
        _write(keys.directory / "issuer.pem", _pem(issuer.certificate))
        (keys.directory / _PENDING_ISSUER).unlink(missing_ok=True)
    return replace(keys, issuer=issuer)


# --- loading -------------------------------------------------------------------------------------
def load(directory: Path) -> SiteKeys:
    """Load and check the identity in ``directory``.

    An expired certificate is accepted: the site starts, serves its own applications and renews it.

    Raises:
        ConfigError: a file is missing, damaged, readable by others, or does not match the others; the text
            names it and the remedy.
    """
    if not (directory / "chain.pem").exists():
        raise ConfigError(
            f"no identity in {directory}",
            why="chain.pem is missing: this site has neither founded nor joined a cluster",
            mend=(
                "run atoll init, or atoll join with a token; if it was a member, bring it back from its backup: "
                "atoll recover, or atoll restore FILE"
            ),
        )
    site = _load_ed25519(directory / "site.key")
    gossip = _load_x25519(directory / "gossip.key")
    root = load_root_certificate(directory / "root.pem")
    chain, identity = _load_chain(directory / "chain.pem", root)
    if identity.site != site_id(site.public_key()):
        raise _damaged(directory / "site.key", "it is not the key that chain.pem certifies")
    if identity.claims.gossip_key != gossip.public_key().public_bytes_raw():
        raise _damaged(directory / "gossip.key", "it is not the key that chain.pem certifies")
    return SiteKeys(
        directory=directory,
        identity=identity,
        site_private=site,
        gossip_private=gossip,
        chain=chain,
        root=root,
        trust=_load_trust(directory / "trust.log", identity.claims.cluster),
        issuer=_load_issuer(directory, root),
        admin=load_admin(directory / "admin.key") if (directory / "admin.key").exists() else None,
    )


def find_site_key(directory: Path) -> Ed25519PrivateKey | None:
    """Return the site's key alone; None if it is missing or damaged."""
    try:
        return _load_ed25519(directory / "site.key")
    except ConfigError:
        return None


def load_certificates(directory: Path) -> Certificates:
    """Load the site's certificate, and verify it with the folder's root certificate.

    Raises:
        ConfigError: missing or damaged.
    """
    root = load_root_certificate(directory / "root.pem")
    chain, identity = _load_chain(directory / "chain.pem", root)
    return Certificates(identity, CertificateChain(chain), root)


def load_gossip_key(directory: Path) -> X25519PrivateKey:
    """Load it from a folder that may lack the other keys; raises ``ConfigError``."""
    return _load_x25519(directory / "gossip.key")


def load_admin(path: Path) -> Ed25519PrivateKey:
    """Load an admin key from any path.

    Raises:
        ConfigError: missing, damaged, or readable by others.
    """
    return _load_ed25519(path)


def load_root_certificate(path: Path) -> bytes:
    """Load the cluster's root certificate, DER, from any path.

    Raises:
        ConfigError: missing or damaged.
    """
    return _load_certificates(path)[0]


def make_admin(path: Path) -> Ed25519PrivateKey:
    """Create an admin key in a new file that only its owner can read.

    Raises:
        ConfigError: the file exists, or the folder cannot be written.
    """
    if path.exists():
        raise ConfigError(f"{path} is there already", mend="name another file")
    key = Ed25519PrivateKey.generate()
    with _as_config_error(path.parent):
        _write(path, _private_pem(key))
    return key


def load_root(path: Path, passphrase: str) -> RootKey:
    """Load the root key; ``root.pem`` must be beside it.

    Raises:
        ConfigError: missing, damaged, readable by others, or the passphrase is wrong.
    """
    if not path.with_name("root.pem").exists():
        raise ConfigError(f"there is no root.pem beside {path}", mend="copy identity/root.pem of any site there")
    certificate = _load_certificates(path.with_name("root.pem"))[0]
    data = plain_pem(_read(path, is_private=True))
    try:
        cluster = cluster_id(certificate)
        key = _decrypt(data, passphrase, cluster)
    except (AtollError, ValueError, TypeError) as error:
        raise ConfigError(
            f"{path} does not open",
            why="the passphrase is wrong or the file is damaged",
            mend="try the passphrase again, or another copy of the file",
        ) from error
    if not isinstance(key, Ed25519PrivateKey) or key_id(key.public_key()) != cluster:
        raise _damaged(path, "it is not the key of the root.pem beside it")
    return RootKey(key, certificate)


def _decrypt(data: bytes, passphrase: str, cluster: bytes) -> object:
    *first, last = candidates(passphrase)
    for form in first:
        with contextlib.suppress(ValueError):
            return load_pem_private_key(data, _derive_password(form, cluster))
    return load_pem_private_key(data, _derive_password(last, cluster))


def _load_issuer(directory: Path, root: bytes) -> IssuerKey | None:
    if not (directory / "issuer.key").exists() or not (directory / "issuer.pem").exists():
        return None
    key = _load_ed25519(directory / "issuer.key")
    certificate = _load_certificates(directory / "issuer.pem")[0]
    try:
        issuer = read_issuer(certificate, root)
    except AtollError as error:
        raise _damaged(directory / "issuer.pem", str(error)) from error
    if issuer != key_id(key.public_key()):
        raise _damaged(directory / "issuer.key", "it is not the key that issuer.pem certifies")
    return IssuerKey(key, certificate)


def _load_trust(path: Path, cluster: bytes) -> tuple[bytes, ...]:
    data = _read(path, is_private=False)
    try:
        entries = unpack(_StoredTrust, data, FILE_BYTES_MAX).entries
        TrustLog.restore(cluster, enumerate(entries, start=1))
    except AtollError as error:
        why = f"it holds no intact trust log of this cluster ({error})" if data else "it is empty"
        raise _damaged(path, why) from error
    return entries


def _load_chain(path: Path, root: bytes) -> tuple[tuple[bytes, ...], Identity]:
    chain = _load_certificates(path)
    try:
        return chain, read_passport(CertificateChain(chain), root)
    except AtollError as error:
        raise _damaged(path, str(error)) from error


def _load_ed25519(path: Path) -> Ed25519PrivateKey:
    key = _load_private(path)
    if not isinstance(key, Ed25519PrivateKey):
        raise _damaged(path, "it holds a key of another kind than Ed25519")
    return key


def _load_x25519(path: Path) -> X25519PrivateKey:
    key = _load_private(path)
    if not isinstance(key, X25519PrivateKey):
        raise _damaged(path, "it holds a key of another kind than X25519")
    return key


def _load_private(path: Path) -> object:
    try:
        return load_pem_private_key(plain_pem(_read(path, is_private=True)), None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise _damaged(path, "it does not hold an unencrypted private key in PEM") from error


def _load_certificates(path: Path) -> tuple[bytes, ...]:
    try:
        certificates = x509.load_pem_x509_certificates(plain_pem(_read(path, is_private=False)))
    except ValueError as error:
        raise _damaged(path, "it does not hold certificates in PEM") from error
    return tuple(certificate.public_bytes(Encoding.DER) for certificate in certificates)


# --- files ---------------------------------------------------------------------------------------
def _read(path: Path, *, is_private: bool) -> bytes:
    try:
        descriptor = open_without_link(path)
    except PermissionError as error:
        raise ConfigError(
            f"this user may not read {path}",
            why="it belongs to another user: a command that root has run may have made it",
            mend=f"give the directory to the user that runs the agent: sudo chown -R USER {path.parent}",
        ) from error
    except OSError as error:
        raise _damaged(path, error.strerror or "it cannot be read") from error
    with os.fdopen(descriptor, "rb") as file:
        status = os.fstat(file.fileno())
        if not stat.S_ISREG(status.st_mode) or status.st_size > FILE_BYTES_MAX:
            raise _damaged(path, "it is not a regular file, or it is too large")
        # Windows has no modes: there, a file is as private as its folder.
        if is_private and status.st_mode & 0o077 and not IS_WINDOWS:
            raise ConfigError(
                f"{path} can be read by others",
                why=f"its mode is {stat.S_IMODE(status.st_mode):04o}, it must be 0600",
                mend=f"chmod 600 {path}, and consider whether somebody has copied the key",
            )
        return file.read()


def keep_beside_keys(directory: Path, name: str, data: bytes) -> None:
    """Write a file that belongs to this identity, and so goes into its backups; atomically and durably."""
    _write(directory / name, data)


def _write(path: Path, data: bytes) -> None:
    """Write a private file that the agent's user can read, also if root runs the command."""
    replace_file(path, data, owner=read_owner(path.parent))


def _in_use(directory: Path) -> ConfigError:
    return ConfigError(
        f"{directory} already holds an identity",
        why="a site belongs to one cluster, and its keys are never overwritten",
        mend="choose another state_dir, or move the directory away if the site is to start anew",
    )


def _damaged(path: Path, why: str) -> ConfigError:
    return ConfigError(
        f"the identity file {path} cannot be used",
        why=why,
        mend=(
            "bring the site back from its backup (atoll restore FILE), "
            "or give it new keys with a token (atoll recover TOKEN)"
        ),
    )


@contextlib.contextmanager
def _as_config_error(directory: Path) -> Iterator[None]:
    """Convert an ``OSError`` to a ``ConfigError`` that names the folder."""
    try:
        yield
    except OSError as error:
        raise ConfigError(
            f"cannot write the identity directory {directory}",
            why=error.strerror or str(error),
            mend="check owner, permissions and free space of state_dir",
        ) from error


# --- encodings -----------------------------------------------------------------------------------
def _pem(*certificates: bytes) -> bytes:
    return b"".join(x509.load_der_x509_certificate(der).public_bytes(Encoding.PEM) for der in certificates)


def _private_pem(key: Ed25519PrivateKey | X25519PrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _encrypted_pem(key: Ed25519PrivateKey, passphrase: str) -> bytes:
    password = _derive_password(passphrase, key_id(key.public_key()))
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password))


def _derive_password(passphrase: str, cluster: bytes) -> bytes:
    """Derive the PKCS8 password: PKCS8's own 2,048 rounds of PBKDF2 are too few for a passphrase."""
    derived = hashlib.scrypt(
        passphrase.encode(), salt=cluster, n=_SCRYPT_N, r=_SCRYPT_R, p=_SCRYPT_P, maxmem=64 << 20, dklen=32
    )
    return b64encode(derived)
