"""Countries by their codes of ISO 3166-1, and what people write instead of the code."""

from difflib import get_close_matches
from functools import cache
from unicodedata import normalize

import iso3166

_NOT_ASSIGNED = "XK"
"""The library lists Kosovo, but ISO leaves its code to users. So it can name a zone, and all sites must agree."""
_USUAL_NAMES = """
BN Brunei; BO Bolivia; BQ Caribbean NL; CD DR Congo; CV Cape Verde; FK Falkland Islands; FM Micronesia;
GB United Kingdom; IR Iran; KP North Korea; KR South Korea; LA Laos; MD Moldova; MO Macau; NR Nauru;
PS Palestine; RU Russia; SH St Helena; SY Syria; TL East Timor; TR Turkey; TW Taiwan; TZ Tanzania;
US United States; VA Vatican City; VE Venezuela; VG Virgin Islands (UK); VN Vietnam
"""
"""Shown instead of the official names."""
_OTHER_NAMES = """
AE UAE; AT Österreich; BE Belgique, België; BR Brasil; CH Schweiz, Suisse, Svizzera; CI Ivory Coast;
CN PRC; CZ Czech Republic; DE Deutschland, Allemagne, GER; DK Danmark; EE Eesti; ES España, Espana;
FI Suomi; GB UK, Great Britain, Britain, England, Scotland, Wales, Northern Ireland; GR EL, Hellas;
HR Hrvatska; HU Magyarország; IE Éire; IN Bharat; IT Italia; JP Nippon; KR Korea; LT Lietuva; LV Latvija;
MX México; NL Holland, Nederland; NO Norge; PL Polska; RO România; SE Sverige;
SI Slovenija; SK Slovensko; UA Ukraina; US America;
BL St Barthelemy; CF Central African Rep.; GS South Georgia & the South Sandwich Islands;
HM Heard Island & McDonald Islands; MF St Martin (French); PM St Pierre & Miquelon; SJ Svalbard & Jan Mayen;
ST Sao Tome & Principe; SX St Maarten (Dutch); TC Turks & Caicos Is; TF French S. Terr.;
UM US minor outlying islands; WF Wallis & Futuna
"""
_CLOSE = 0.75
"""Least similarity of a mistyped name. With the 0.6 of ``difflib``, Malta would match Mali."""


@cache
def countries() -> dict[str, tuple[str, str]]:
    """The three-letter code and the name of each country, by its two-letter code."""
    usual = _rows(_USUAL_NAMES)
    return {
        country.alpha2: (country.alpha3, usual.get(country.alpha2, country.name))
        for country in iso3166.countries
        if country.alpha2 != _NOT_ASSIGNED
    }


def is_country(code: str) -> bool:
    """Whether this is a code, in capitals."""
    return code in countries()


def folded(jurisdiction: str) -> str:
    """A country's code in capitals, as ``de`` and ``DE`` are one place; any other name as it is."""
    if len(jurisdiction) != 2 or jurisdiction.isupper():  # noqa: PLR2004 - alpha-2
        return jurisdiction
    code = jurisdiction.upper()
    return code if is_country(code) else jurisdiction


def named(text: str) -> str:
    """The code of the country whose name, or longer code, is ``text``; empty if none."""
    return _by_name().get(_plain(text), "")


def meant(text: str) -> str:
    """As ``named``, also if it is mistyped."""
    wanted, known = _plain(text), _by_name()
    if wanted in known:
        return known[wanted]
    names = [name for name in known if len(name) > len("DEU")]
    close = get_close_matches(wanted, names, 1, _CLOSE)
    return known[close[0]] if close else ""


@cache
def _by_name() -> dict[str, str]:
    others = _rows(_OTHER_NAMES)
    return {
        _plain(name): code
        for code, names in countries().items()
        for name in (*names, iso3166.countries[code].name, *others.get(code, "").split(","))
        if name
    }


def _rows(table: str) -> dict[str, str]:
    return dict(row.strip().split(" ", 1) for row in table.split(";"))


def _plain(text: str) -> str:
    """Without case, accents, blanks and points."""
    return "".join(letter for letter in normalize("NFKD", text).casefold() if letter.isalnum())
