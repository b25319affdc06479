"""Lists of sites and of their serial numbers, as a spreadsheet saves them."""

from agent.cli.trust.site_table import read_serials, read_sites
from agent.foundation.errors import UsageError
from tests.fuzz.mutations import mutate_text

REFUSALS = (UsageError,)
TABLE = 'Site name,Region,Country,Roles,Serial\nBonn 1,west,Germany,"serve, train",Ä1\nrome,south,IT,,2\n'
mutate = mutate_text


def seeds():
    return [TABLE.encode(), TABLE.replace(",", ";").encode("cp1252"), f"Shops\n\n{TABLE}".encode("utf-16")]


def run(data, folder):
    (path := folder / "sites.csv").unlink(missing_ok=True)
    path.write_bytes(data)
    read_serials(path)
    read_sites(path, {"region": "", "tier": "edge", "jurisdiction": "", "roles": ""}, ("zone",))
