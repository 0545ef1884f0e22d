"""Identity rules, which grant permissions to callers based on their claims.

Claims are the fields of a token, the names in a certificate, or the headers from a trusted proxy. A
rule matches if all of its conditions hold. A caller gets the permissions of every matching rule, so
the order of rules doesn't matter.
"""

from collections.abc import Iterable, Mapping
from ipaddress import ip_address
from typing import Any, cast
from urllib.parse import urlsplit

import msgspec

from perdure.access.permissions import Grant, make_grant
from perdure.core.errors import NoRuleFits
from perdure.core.http_urls import check_http_url
from perdure.core.secret import redact_refused

Claims = Mapping[str, Any]

_SPACED = "scope"  # a space-separated list, according to RFC 8693
_SHOWN_MAX = 20


class Rule(msgspec.Struct, frozen=True):
    """A grant for callers whose claims match certain conditions.

    ``when`` maps claims to their required values. A list claim matches if it contains the value,
    and nested objects are matched field by field.
    """

    when: dict[str, Any]
    grant: Grant

    def missed(self, claims: Claims) -> list[str]:
        """Returns the names of any mismatched claims. An empty list means that the rule applies."""
        return [
            name for name, expected in self.when.items() if not has_claim(claims, name, expected)
        ]


class Issuer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The settings for a trusted token issuer, and the rules that grant its users permissions."""

    url: str
    audience: str
    rules: tuple[Rule, ...] = ()
    # The URL of the key set. If None, it is read from the discovery document.
    jwks_url: str | None = None
    # The CA certificate and bearer token to use when fetching the keys.
    authority_file: str | None = None
    token_file: str | None = None
    # The remaining fields configure sign-in to the web UI.
    client_id: str | None = None
    client_secret_file: str | None = None
    scope: str = "openid profile email"


class Proxy(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The settings for a trusted proxy that identifies users through HTTP headers.

    ``rules`` grants permissions to those users.
    """

    user_header: str = "x-forwarded-user"
    groups_header: str = "x-forwarded-groups"
    rules: tuple[Rule, ...] = ()
    # The header that lists client addresses, with the most recent hop last.
    address_header: str = "x-forwarded-for"


class RuleText(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A rule as written by a user, before validation."""

    when: dict[str, Any]
    role: str | None = None
    rights: list[str] = []
    services: list[str] = []
    handlers: list[str] = []
    keys: list[str] = []


def read_rules(texts: Iterable[RuleText]) -> tuple[Rule, ...]:
    """Validates user-written rules and converts them to ``Rule`` objects.

    Raises:
        ValueError: A rule's conditions or grant are empty or invalid.
    """
    rules = list[Rule]()
    for number, text in enumerate(texts, start=1):
        try:
            _check_conditions(text.when)
            grant = make_grant(text.role, text.rights, text.services, text.handlers, text.keys)
        except ValueError as error:
            raise ValueError(f"rule {number}: {error}") from error
        rules.append(Rule(text.when, grant))
    return tuple(rules)


def find_grants(rules: Iterable[Rule], claims: Claims, name: str) -> list[Grant]:
    """Returns the grants of all matching rules.

    Raises:
        NoRuleFits: No rule matches. The message lists claim names, but never their values.
    """
    known = list(rules)
    grants = [rule.grant for rule in known if not rule.missed(claims)]
    if grants:
        return grants
    if not known:
        raise NoRuleFits(
            f"{name} is authenticated, but no rule grants it any permissions: add a rule"
        )
    claim_names = sorted({claim for rule in known for claim in rule.when})
    missing = [claim for claim in claim_names if claim not in claims]
    detail = f", and {', '.join(missing)} is missing" if missing else ""
    raise NoRuleFits(
        f"{name} is authenticated, but none of the {len(known)} rules matches. The rules check "
        f"{', '.join(claim_names[:_SHOWN_MAX])}{detail}"
    )


def check_issuer(issuer: Issuer) -> None:
    """Validates an issuer's URLs and audience.

    Raises:
        ValueError: A URL is malformed or insecure (see ``check_issuer_url``), or the audience is
            empty, which would allow tokens meant for other servers.
    """
    check_issuer_url(issuer.url)
    if issuer.jwks_url is not None:
        check_issuer_url(issuer.jwks_url)
    if not issuer.audience:
        raise ValueError("audience is empty: tokens for other servers would be accepted")


def check_issuer_url(url: str) -> None:
    """Requires HTTPS for an issuer's URL, so that its keys can't be replaced in transit.

    Raises:
        ValueError: The URL doesn't use HTTPS, and its host is not a loopback address.
    """
    parts = urlsplit(check_http_url(url))
    if parts.scheme != "https" and not _is_loopback(parts.hostname or ""):
        raise ValueError(
            f"{redact_refused(url)} must use https, because an attacker could otherwise "
            "substitute their own keys"
        )


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def has_claim(claims: Claims, name: str, expected: object) -> bool:
    """Returns whether the claim ``name`` matches the expected value."""
    if name not in claims:
        return False
    actual: object = claims[name]
    if name == _SPACED and isinstance(actual, str):
        actual = actual.split()
    if isinstance(expected, dict):
        if not isinstance(actual, Mapping):
            return False
        fields = cast("dict[str, Any]", expected)
        return all(has_claim(cast(Claims, actual), key, value) for key, value in fields.items())
    if isinstance(actual, list | tuple):
        return any(_equals(each, expected) for each in cast("list[object]", actual))
    return _equals(actual, expected)


def _equals(actual: object, expected: object) -> bool:
    return type(actual) is type(expected) and actual == expected  # 1 must not match True


def _check_conditions(when: dict[str, Any], path: str = "when") -> None:
    """Raises ``ValueError`` unless ``when`` is a valid table of conditions.

    Values must be strings, integers, booleans or nested tables. Strings and tables can't be empty.
    """
    if not when:
        raise ValueError(f"{path} is empty, so it would match every caller: specify a claim")
    for name, expected in when.items():
        if isinstance(expected, dict):
            _check_conditions(cast("dict[str, Any]", expected), f"{path}.{name}")
        elif expected == "" or not isinstance(expected, str | int):
            raise ValueError(
                f"{path}.{name} must be a string, an integer, true or false. To match several "
                "values, write one rule for each"
            )
