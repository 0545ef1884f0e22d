"""Functions that edit the identity sources and their rules, returning a new ``Access`` value.

An identity source is a token issuer or one of two built-in sources: client certificates and the
reverse proxy. Rules are identified by content rather than by position. A concurrent edit can shift
positions, which could make an operator remove the wrong rule.
"""

from hashlib import sha256

import msgspec
from msgspec.structs import replace

from perdure.access.register import Access, check_name
from perdure.access.rules import Issuer, Proxy, Rule, check_issuer
from perdure.core.errors import BadRequest, Conflict, NotFound, Unprocessable
from perdure.core.limits import IDENTITY_RULE_BYTES_MAX, IDENTITY_RULES_MAX, ISSUERS_MAX

CERTIFICATES = "certificates"
PROXY = "proxy"
_ID_LENGTH = 8
_encode = msgspec.json.Encoder(order="deterministic").encode


def rule_id(rule: Rule) -> str:
    """Returns a rule's ID, which is a hash of its content."""
    return sha256(_encode(with_origin(rule, is_anonymous=False))).hexdigest()[:_ID_LENGTH]


def with_origin(rule: Rule, *, is_anonymous: bool) -> Rule:
    """Returns a copy of a rule that records whether it goes back to an anonymous caller."""
    return replace(rule, grant=replace(rule.grant, is_anonymous=is_anonymous))


def mark_anonymous(access: Access, source: str) -> Access:
    """Returns a copy in which all the rules of a source count as added by an anonymous caller."""
    rules = (with_origin(each, is_anonymous=True) for each in rules_of(access, source))
    return _with_rules(access, source, tuple(rules))


def rules_of(access: Access, source: str) -> tuple[Rule, ...]:
    """Returns the rules configured for an identity source.

    Raises:
        NotFound: There is no such issuer.
    """
    if source == CERTIFICATES:
        return access.certificates
    if source == PROXY:
        return access.proxy.rules if access.proxy is not None else ()
    if source not in access.issuers:
        raise NotFound(f"there is no issuer {source!r}: add it with `perdure auth trust`")
    return access.issuers[source].rules


def set_issuer(access: Access, name: str, issuer: Issuer) -> Access:
    """Returns a copy with an issuer added or updated. Existing rules are preserved.

    Raises:
        BadRequest, Unprocessable: The name or a setting is malformed.
        Conflict: There are too many issuers.
    """
    try:
        check_name(name)
    except ValueError as error:
        raise BadRequest(str(error)) from error
    try:
        check_issuer(issuer)
    except ValueError as error:
        raise Unprocessable(str(error)) from error
    known = access.issuers.get(name)
    if known is None and len(access.issuers) >= ISSUERS_MAX:
        raise Conflict(f"the limit of {ISSUERS_MAX} issuers has been reached: remove unused ones")
    issuer = replace(issuer, rules=known.rules if known is not None else ())
    return replace(access, issuers={**access.issuers, name: issuer})


def set_proxy(access: Access, proxy: Proxy) -> Access:
    """Returns a copy with the proxy's header names updated. Existing rules are preserved."""
    return replace(access, proxy=replace(proxy, rules=rules_of(access, PROXY)))


def remove_source(access: Access, source: str) -> Access:
    """Returns a copy of ``access`` without the given identity source and its rules.

    ``source`` is an issuer's name, ``certificates`` or ``proxy``.

    Raises:
        NotFound: There is no such issuer.
    """
    if source == CERTIFICATES:
        return replace(access, certificates=())
    if source == PROXY:
        return replace(access, proxy=None)
    # Raises NotFound for an unknown issuer.
    rules_of(access, source)
    left = {name: issuer for name, issuer in access.issuers.items() if name != source}
    return replace(access, issuers=left)


def add_rule(access: Access, source: str, rule: Rule) -> Access:
    """Returns a copy with a rule added.

    Adding an existing rule has no effect, except that an authenticated caller thereby confirms a
    rule from an anonymous one.

    Raises:
        NotFound: There is no such issuer.
        Unprocessable: The rule is too large.
        Conflict: There are too many rules.
    """
    rules = rules_of(access, source)
    if rule in rules or with_origin(rule, is_anonymous=False) in rules:
        return access
    if (unconfirmed := with_origin(rule, is_anonymous=True)) in rules:
        confirmed = tuple(rule if each == unconfirmed else each for each in rules)
        return _with_rules(access, source, confirmed)
    if len(_encode(rule)) > IDENTITY_RULE_BYTES_MAX:
        raise Unprocessable(
            f"a rule is limited to {IDENTITY_RULE_BYTES_MAX} bytes: split it into several rules"
        )
    sources = (CERTIFICATES, PROXY, *access.issuers)
    if sum(len(rules_of(access, each)) for each in sources) >= IDENTITY_RULES_MAX:
        raise Conflict(
            f"the limit of {IDENTITY_RULES_MAX} rules has been reached: merge some of them"
        )
    return _with_rules(access, source, (*rules, rule))


def remove_rule(access: Access, source: str, id: str) -> Access:
    """Returns a copy with a rule removed.

    Raises:
        NotFound: There is no such issuer or rule.
    """
    rules = rules_of(access, source)
    left = tuple(rule for rule in rules if rule_id(rule) != id)
    if len(left) == len(rules):
        raise NotFound(f"{source} has no rule {id!r}: list the rules with `perdure auth rules`")
    return _with_rules(access, source, left)


def _with_rules(access: Access, source: str, rules: tuple[Rule, ...]) -> Access:
    if source == CERTIFICATES:
        return replace(access, certificates=rules)
    if source == PROXY:
        return replace(access, proxy=replace(access.proxy or Proxy(), rules=rules))
    issuer = replace(access.issuers[source], rules=rules)
    return replace(access, issuers={**access.issuers, source: issuer})
