"""Limits for everything that other machines can send or make us store."""

PROTOCOL_VERSION = 1
"""First byte of every gossip packet and part of every mesh path; raised by an incompatible
change."""

PACKET_BYTES_MAX = 1200
"""With headers it fits the minimum MTU of IPv6 (1,280), so gossip is never fragmented."""

RUMOR_BYTES_MAX = 900
"""So that one rumor and a probe fit into a packet."""

NESTING_MAX = 16
"""msgpack accepts 1,024 levels, which overflows the stack when the result is printed."""

MESH_BODY_BYTES_MAX = 4 << 20
"""Enough for a full state sync of 5,000 members (about 800 B each); larger data is sent as
blobs."""

MEMBERS_MAX = 10_000
"""Ten times the design size; bounds the memory that valid identities can use."""

SERVING_PER_RECORD_MAX = 24
"""Keeps a record below RUMOR_BYTES_MAX; sites with more models use an inventory
(``wire/model_inventory.py``)."""

INVENTORY_MAX = 10_000
"""Models of one site; 90 kB packed. Typical fleets have some hundreds."""

INVENTORIES_PER_CALL_MAX = 256
"""Model lists requested in one call; a new site among 1,000 needs four calls."""

TRIALS_PER_RECORD_MAX = 6
"""Rollouts that a record can contain, so that it stays below RUMOR_BYTES_MAX."""

SETTINGS_PER_SITE_MAX = 12
"""Documents with settings that apply to one site; its record must stay below RUMOR_BYTES_MAX."""
SETTINGS_PROGRESS_BYTES = 5
"""Bytes that each document with settings takes in a site's record."""

SETTINGS_CHARS_MAX = 24 << 10
"""The settings of one document as JSON: some hundred data sets. Older sites pass on documents of 32 KiB."""

ADDRESSES_MAX = 4
"""Announced addresses of a site: a name and an address of each IP version, and one more."""

PUBLIC_URL_CHARS_MAX = 80
"""A scheme, a host of 64 characters and a port; it is a part of the site's record."""

HOMES_MAX = 2
"""Relays to which a hidden site stays connected, so that one of them may fail."""

RELAY_PLACES_MAX, RELAY_PLACE_CHARS_MAX = 4, 16
"""Foreign jurisdictions whose relays a site allows; a group counts as one. They must fit into its record."""

DOCUMENT_BYTES_MAX = 704 << 10
"""Room for the longest names of ``MEMBERS_MAX`` sites. Documents hold decisions; data is stored in blobs."""

OLDER_DOCUMENT_BYTES_MAX, OLDER_SITES_MAX = 32 << 10, 1024
"""Size of a document, and names of sites in it, that a site without ``Capability.LONG_LISTS`` can read."""

REQUEST_DOCUMENTS_BYTES_MAX = 2 << 20
"""Documents that an admin can submit together; older agents take as much."""

DOCUMENTS_IN_USE_MAX = 50_000
"""Model versions, deployments, policies and tokens that were not withdrawn. 500 models with a
weekly version need 26,000 a year. Each takes 1.5 kB of memory."""

DOCUMENTS_MAX = 100_000
"""Also counts jobs and withdrawn documents, which the catalog deletes after a while
(``catalog/document_lifetime.py``). Ten jobs a day are 3,650 a year."""

REVIEWS_MAX = 5000
"""Digests that one key may review: four a working day for five years.

Reviews stay in the catalog, which one key must not be able to fill.
"""

PATTERNS_MAX = 64
"""Entries in each list of a publisher but its sites; as many as a policy has patterns."""

DOCUMENTS_PER_REQUEST_MAX = 64
"""Documents that an admin can submit together; checking them takes 10 ms."""

HEADS_MAX = 10_000
"""Documents that one state sync lists individually; the first release accepts no more. Larger
catalogs are compared by the digests of their parts."""

TRUST_ENTRIES_MAX = 10_000
"""One revocation for each possible member; about 3 MB in all."""

TRUST_ENTRY_BYTES_MAX = 8192
"""Enough for a genesis with two certificates and 64 jurisdictions."""

REGISTER_VALUE_BYTES_MAX = 4096
"""Registers hold digests; data is stored in blobs."""

ONCE_KEYS_MAX = 10_000
"""Idempotency keys that a site remembers, in memory of two processes and on disk: about 2 MB.
Beyond that the oldest is forgotten."""

LOGIN_REQUESTS_MAX = 16
"""Requests to models that one client has under way over a login. They pass through the control process."""
UPLOAD_PIECE_BYTES_MAX = 8 << 20
"""One request of an upload from another machine. It is held in memory, and takes a round trip."""
CHUNK_BYTES = 256 << 10
"""Small, so that a corrupt chunk costs little; large enough for a manifest of 128 KiB per GiB."""

BLOB_BYTES_MAX = 256 << 30
"""A model of 120 billion parameters with 16 bits in one file. Its manifest has 34 MiB, and is held in memory."""

OLDER_BLOB_BYTES_MAX = 16 << 30
"""The largest blob that a site without ``Capability.STREAMS_BLOBS`` takes."""

MODEL_FILES_MAX = 240
"""Files of one model version. Published models have up to 191 shards. A worker gets all of them in one message, for
which Linux allows 253 descriptors."""

OLDER_MODEL_FILES_MAX = 64
"""A site without ``Capability.STREAMS_BLOBS`` cannot read the document of a version that has more."""

ADAPTERS_MAX = 2000
"""Adapters of one model version at a site. llama-server gets their paths in one argument, of at most 128 KiB."""

NAME_CHARS_MAX = 64
"""Names of sites, models and jobs: ``[a-z0-9]([a-z0-9._-]*)``; never a path."""

FLEET_TOKENS_MAX = 10_000
"""Application tokens valid at every site, ten for each of 1,000 sites.
Sites of the first release use only 1,024 of them."""

GOLDEN_CHARS_MAX = 24 << 10
"""Size of a golden request with its expected answer; older sites read documents of 32 KiB."""

UPSTREAM_SERVERS_MAX = 64
"""Further URLs of an upstream, and addresses of each: more servers than a rack holds. A thread checks each."""
UPSTREAM_CHARS_MAX = 256
"""Names of an upstream and its model; Hugging Face's have at most 96 letters."""

ALERT_RECEIVERS_MAX = 8
"""Alert receivers of one site; each alert starts a process for each receiver."""
QUESTION_BYTES_MAX = 16 << 10
"""Arguments of a question to another site: a few names and numbers."""

ANSWER_BYTES_MAX = 1 << 20
"""Its answer: 5,000 lines of a log, or the state of a site with thousands of models."""

ALIASES_MAX = 4
"""Former names in a site's certificate, which must stay below 2 KiB."""
