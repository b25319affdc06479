"""Tables of sites, as people save them."""

from pathlib import Path

import pytest

from agent.cli.trust.site_table import read_serials, read_sites
from agent.foundation.errors import UsageError

NONE = {"region": "", "tier": "", "jurisdiction": "", "roles": ""}
PLAIN = "name,region,tier,jurisdiction,roles\nshop-1,south,edge,FR,till camera\nshop-2,north,core,DE,\n"
SITES = [
    {"name": "shop-1", "region": "south", "tier": "edge", "jurisdiction": "FR", "roles": ["till", "camera"]},
    {"name": "shop-2", "region": "north", "tier": "core", "jurisdiction": "DE", "roles": []},
]
FROM_EXCEL = (
    "Sites;;;;;\r\n;;;;;\r\nStra\xdfe;Site name;Country;Region ;Tier;Roles\r\n"
    '"Rue; haute\r\n12";Shop 1;France;South;Edge;till, camera\r\n;;;;;\r\n'
    "M\xfcnchen;SHOP-2\xa0;de;North;Core\r\n;Total;;;;\r\n"
)


def saved(folder: Path, data: bytes) -> Path:
    (path := folder / "sites.csv").write_bytes(data)
    return path


@pytest.mark.parametrize(
    "data",
    [
        PLAIN.encode(),
        PLAIN.replace(",", "\t").encode("utf-16"),
        f"sep=|\n{PLAIN.replace(',', '|')}".encode("utf-8-sig"),
        FROM_EXCEL.encode("cp1252"),
    ],
    ids=["plain", "unicode text", "hint", "excel"],
)
def test_the_same_sites_come_from_every_form(tmp_path: Path, data: bytes) -> None:
    assert read_sites(saved(tmp_path, data), NONE, ()) == SITES


def test_options_stand_in_for_missing_columns_and_cells(tmp_path: Path) -> None:
    defaults = {"region": "south", "tier": "edge", "jurisdiction": "campus", "roles": "till"}
    found = read_sites(saved(tmp_path, b"name,country\na,NA\nb,\n"), defaults, ("Campus",))
    assert [(row["jurisdiction"], row["roles"]) for row in found] == [("NA", ["till"]), ("Campus", ["till"])]


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("", "no column name"),
        ("name,region\na,b\n", "give --tier, --jurisdiction"),
        ("name,region,tier,country\n", "names no site"),
        (f"{PLAIN}Shop 1,a,edge,DE\n", "line 4: Shop 1 is in line 2 already"),
        (f"{PLAIN}a,,edge,DE\n,a,edge,DE\n", "(?s)line 4: the region is missing.*line 5: the name"),
        (f"{PLAIN}m\xfcnchen,a,edge,DE\n", "line 4: the name 'm\xfcnchen' cannot"),
        (f"{PLAIN}a,a,edge,Frence\n", "line 4: .* write FR"),
        (f"{PLAIN}a,a,edge,DE,till,camera\n", "line 4 has more cells"),
        ('name,region,tier,country,note\na,a,edge,DE,"open\nb,b,edge,DE,\n', "quotation mark"),
        (f'{PLAIN}"a\nb",a,edge,DE\n', "line 5: the name"),
        (f"{PLAIN}a,north.,edge,DE\n", "ends with a period"),
        ("PK\x03\x04", "save the sheet as CSV"),
    ],
)
def test_what_is_wrong_is_named(tmp_path: Path, text: str, told: str) -> None:
    with pytest.raises(UsageError, match=told):
        read_sites(saved(tmp_path, text.encode()), NONE, ())


def test_serial_numbers_keep_their_digits(tmp_path: Path) -> None:
    text = 'Name;Serial No.\nShop 1;="007"\nShop 2;\nShop 3;AB12\n'
    assert read_serials(saved(tmp_path, text.encode())) == {"007": "shop-1", "ab12": "shop-3"}
    for row, told in (("x;1,42E+12", "rounded"), ("x;ab12", "twice")):
        with pytest.raises(UsageError, match=told):
            read_serials(saved(tmp_path, f"{text}{row}\n".encode()))
