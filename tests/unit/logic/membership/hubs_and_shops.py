"""Records and members for tests of sites behind NAT."""

from agent.logic.membership.member import Member
from agent.wire.membership_records import Endpoint, Feature, InboundBlock, SiteRecord
from tests.unit.logic.membership.mesh_of_statements import record, signed, site

HIDDEN = int(InboundBlock.MESH | InboundBlock.DATA)
NEW = int(Feature.ONE_PORT | Feature.RELAY)


def hub(name: str, last: int = 1, **changes: object) -> SiteRecord:
    where = Endpoint(f"203.0.113.{last}", 7411, 7412)
    return record(name, **{"endpoint": where, "features": NEW, **changes})


def shop(name: str, *homes: str, last: int = 2, **changes: object) -> SiteRecord:
    where = Endpoint(f"192.168.1.{last}", 7411, 7412)
    usual = {"endpoint": where, "features": NEW, "closed": HIDDEN, "homes": tuple(map(site, homes))}
    return record(name, **{**usual, **changes})


def members(*records: SiteRecord, **states: str) -> dict:
    """All are alive, except those named in ``states``."""
    by_site = {site(name): state for name, state in states.items()}
    return {
        record.site: Member(record.site, by_site.get(record.site, "alive"), record, signed(record), None, 0.0, False)
        for record in records
    }
