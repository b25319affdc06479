"""Countries by their codes of ISO 3166-1, and what people write instead of the code.

Sources: ISO 3166-1; names as the time zone database has them (iso3166.tab, public domain).
"""

from difflib import get_close_matches
from functools import cache
from unicodedata import normalize

_NAMES = """
AD AND Andorra; AE ARE United Arab Emirates; AF AFG Afghanistan; AG ATG Antigua and Barbuda; AI AIA Anguilla;
AL ALB Albania; AM ARM Armenia; AO AGO Angola; AQ ATA Antarctica; AR ARG Argentina; AS ASM American Samoa; AT
AUT Austria; AU AUS Australia; AW ABW Aruba; AX ALA Åland Islands; AZ AZE Azerbaijan; BA BIH Bosnia and
Herzegovina; BB BRB Barbados; BD BGD Bangladesh; BE BEL Belgium; BF BFA Burkina Faso; BG BGR Bulgaria; BH BHR
Bahrain; BI BDI Burundi; BJ BEN Benin; BL BLM St Barthelemy; BM BMU Bermuda; BN BRN Brunei; BO BOL Bolivia; BQ
BES Caribbean NL; BR BRA Brazil; BS BHS Bahamas; BT BTN Bhutan; BV BVT Bouvet Island; BW BWA Botswana; BY BLR
Belarus; BZ BLZ Belize; CA CAN Canada; CC CCK Cocos (Keeling) Islands; CD COD DR Congo; CF CAF Central African
Rep.; CG COG Congo; CH CHE Switzerland; CI CIV Côte d'Ivoire; CK COK Cook Islands; CL CHL Chile; CM CMR
Cameroon; CN CHN China; CO COL Colombia; CR CRI Costa Rica; CU CUB Cuba; CV CPV Cape Verde; CW CUW Curaçao; CX
CXR Christmas Island; CY CYP Cyprus; CZ CZE Czechia; DE DEU Germany; DJ DJI Djibouti; DK DNK Denmark; DM DMA
Dominica; DO DOM Dominican Republic; DZ DZA Algeria; EC ECU Ecuador; EE EST Estonia; EG EGY Egypt; EH ESH
Western Sahara; ER ERI Eritrea; ES ESP Spain; ET ETH Ethiopia; FI FIN Finland; FJ FJI Fiji; FK FLK Falkland
Islands; FM FSM Micronesia; FO FRO Faroe Islands; FR FRA France; GA GAB Gabon; GB GBR United Kingdom; GD GRD
Grenada; GE GEO Georgia; GF GUF French Guiana; GG GGY Guernsey; GH GHA Ghana; GI GIB Gibraltar; GL GRL
Greenland; GM GMB Gambia; GN GIN Guinea; GP GLP Guadeloupe; GQ GNQ Equatorial Guinea; GR GRC Greece; GS SGS
South Georgia & the South Sandwich Islands; GT GTM Guatemala; GU GUM Guam; GW GNB Guinea-Bissau; GY GUY
Guyana; HK HKG Hong Kong; HM HMD Heard Island & McDonald Islands; HN HND Honduras; HR HRV Croatia; HT HTI
Haiti; HU HUN Hungary; ID IDN Indonesia; IE IRL Ireland; IL ISR Israel; IM IMN Isle of Man; IN IND India; IO
IOT British Indian Ocean Territory; IQ IRQ Iraq; IR IRN Iran; IS ISL Iceland; IT ITA Italy; JE JEY Jersey; JM
JAM Jamaica; JO JOR Jordan; JP JPN Japan; KE KEN Kenya; KG KGZ Kyrgyzstan; KH KHM Cambodia; KI KIR Kiribati;
KM COM Comoros; KN KNA Saint Kitts and Nevis; KP PRK North Korea; KR KOR South Korea; KW KWT Kuwait; KY CYM
Cayman Islands; KZ KAZ Kazakhstan; LA LAO Laos; LB LBN Lebanon; LC LCA Saint Lucia; LI LIE Liechtenstein; LK
LKA Sri Lanka; LR LBR Liberia; LS LSO Lesotho; LT LTU Lithuania; LU LUX Luxembourg; LV LVA Latvia; LY LBY
Libya; MA MAR Morocco; MC MCO Monaco; MD MDA Moldova; ME MNE Montenegro; MF MAF St Martin (French); MG MDG
Madagascar; MH MHL Marshall Islands; MK MKD North Macedonia; ML MLI Mali; MM MMR Myanmar; MN MNG Mongolia; MO
MAC Macau; MP MNP Northern Mariana Islands; MQ MTQ Martinique; MR MRT Mauritania; MS MSR Montserrat; MT MLT
Malta; MU MUS Mauritius; MV MDV Maldives; MW MWI Malawi; MX MEX Mexico; MY MYS Malaysia; MZ MOZ Mozambique; NA
NAM Namibia; NC NCL New Caledonia; NE NER Niger; NF NFK Norfolk Island; NG NGA Nigeria; NI NIC Nicaragua; NL
NLD Netherlands; NO NOR Norway; NP NPL Nepal; NR NRU Nauru; NU NIU Niue; NZ NZL New Zealand; OM OMN Oman; PA
PAN Panama; PE PER Peru; PF PYF French Polynesia; PG PNG Papua New Guinea; PH PHL Philippines; PK PAK
Pakistan; PL POL Poland; PM SPM St Pierre & Miquelon; PN PCN Pitcairn; PR PRI Puerto Rico; PS PSE Palestine;
PT PRT Portugal; PW PLW Palau; PY PRY Paraguay; QA QAT Qatar; RE REU Réunion; RO ROU Romania; RS SRB Serbia;
RU RUS Russia; RW RWA Rwanda; SA SAU Saudi Arabia; SB SLB Solomon Islands; SC SYC Seychelles; SD SDN Sudan; SE
SWE Sweden; SG SGP Singapore; SH SHN St Helena; SI SVN Slovenia; SJ SJM Svalbard & Jan Mayen; SK SVK Slovakia;
SL SLE Sierra Leone; SM SMR San Marino; SN SEN Senegal; SO SOM Somalia; SR SUR Suriname; SS SSD South Sudan;
ST STP Sao Tome & Principe; SV SLV El Salvador; SX SXM St Maarten (Dutch); SY SYR Syria; SZ SWZ Eswatini; TC
TCA Turks & Caicos Is; TD TCD Chad; TF ATF French S. Terr.; TG TGO Togo; TH THA Thailand; TJ TJK Tajikistan;
TK TKL Tokelau; TL TLS East Timor; TM TKM Turkmenistan; TN TUN Tunisia; TO TON Tonga; TR TUR Turkey; TT TTO
Trinidad and Tobago; TV TUV Tuvalu; TW TWN Taiwan; TZ TZA Tanzania; UA UKR Ukraine; UG UGA Uganda; UM UMI US
minor outlying islands; US USA United States; UY URY Uruguay; UZ UZB Uzbekistan; VA VAT Vatican City; VC VCT
Saint Vincent and the Grenadines; VE VEN Venezuela; VG VGB Virgin Islands (UK); VI VIR Virgin Islands (US); VN
VNM Vietnam; VU VUT Vanuatu; WF WLF Wallis & Futuna; WS WSM Samoa; YE YEM Yemen; YT MYT Mayotte; ZA ZAF South
Africa; ZM ZMB Zambia; ZW ZWE Zimbabwe
"""
_OTHER_NAMES = """
AE UAE; AT Austria, Österreich; BE Belgique, België; BR Brasil; CH Schweiz, Suisse, Svizzera; CI Ivory Coast;
CN PRC; CZ Czech Republic; DE Deutschland, Allemagne, GER; DK Danmark; EE Eesti; ES España, Espana;
FI Suomi; GB UK, Great Britain, Britain, England, Scotland, Wales, Northern Ireland; GR EL, Hellas;
HR Hrvatska; HU Magyarország; IE Éire; IN Bharat; IT Italia; JP Nippon; KR Korea; LT Lietuva; LV Latvija;
MX México; NL Holland, Nederland; NO Norge; PL Polska; RO România; RU Russian Federation; SE Sverige;
SI Slovenija; SK Slovensko; TR Turkey; UA Ukraina; US United States of America, America; VN Viet Nam
"""
_CLOSE = 0.75
"""Least similarity of a mistyped name. With the 0.6 of ``difflib``, Malta would match Mali."""


@cache
def countries() -> dict[str, tuple[str, str]]:
    """The three-letter code and the name of each country, by its two-letter code."""
    return {code: (longer, name) for code, longer, name in (r.split(" ", 2) for r in _rows(_NAMES))}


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
    found = {_plain(one): code for code, names in countries().items() for one in names}
    for row in _rows(_OTHER_NAMES):
        code, names = row.split(" ", 1)
        found |= {_plain(name): code for name in names.split(",")}
    return found


def _rows(table: str) -> list[str]:
    return [" ".join(row.split()) for row in table.split(";")]


def _plain(text: str) -> str:
    """Without case, accents, blanks and points."""
    return "".join(letter for letter in normalize("NFKD", text).casefold() if letter.isalnum())
