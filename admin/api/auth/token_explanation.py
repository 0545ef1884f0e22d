"""An endpoint for debugging tokens, which shows why each access rule does or doesn't match."""

from typing import Any

import msgspec

from perdure.access.issuers import Issuers
from perdure.access.permissions import Permission
from perdure.access.rules import Claims, Issuer, Rule
from perdure.access.tokens import read_unchecked
from perdure.admin.api.auth.api_keys import GrantedPermissions, permissions_json
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.requests import Request
from perdure.core.errors import Conflict, PerdureError

ROUTES = Routes("access")


class Token(msgspec.Struct):
    """A JSON Web Token, as clients send it."""

    token: str


class RuleMatch(msgspec.Struct, kw_only=True):
    """The result of checking a token against one access rule.

    `when` holds the claims that the rule requires, and `fits` is true if the token matches them
    all. Otherwise, `missed` lists the claims that don't match.
    """

    when: dict[str, Any]
    fits: bool
    missed: list[str]
    rights: GrantedPermissions


class TokenExplanation(msgspec.Struct, kw_only=True):
    """The result of validating a token and matching it against the access rules.

    `issuer` is the configured name of its issuer, and `rules` lists that issuer's rules. `problem`
    explains why the token is rejected. `claims` is returned even for a rejected token.
    """

    issuer: str | None
    problem: str | None
    claims: dict[str, Any]
    rules: list[RuleMatch]


@ROUTES.add(
    "POST",
    "/perdure/access/explain",
    permission=Permission.OWN,
    body=Token,
    errors=(400, 401, 409, 415, 422),
)
async def explain_token(context: Context, request: Request) -> TokenExplanation:
    """Show which rules match a token, and why the others don't."""
    issuers = context.authenticators.issuers
    if issuers is None:
        raise Conflict(
            "no issuer is trusted, so no tokens are accepted: add one with `perdure auth trust`"
        )
    token = request.json(Token).token.strip().removeprefix("Bearer ").strip()
    await issuers.wait_for_key(token)
    return _explain(issuers, context.authenticators.store.table.access.issuers, token)


def _explain(issuers: Issuers, known: dict[str, Issuer], token: str) -> TokenExplanation:
    claims, problem = read_unchecked(token).claims, None
    try:
        issuers.identify(token)
    except PerdureError as error:
        problem = error.message
    name = next((name for name, each in known.items() if each.url == claims.get("iss")), None)
    rules = known[name].rules if name is not None else ()
    return TokenExplanation(
        issuer=name,
        problem=problem,
        claims=dict(claims),
        rules=[_fit(rule, claims) for rule in rules],
    )


def _fit(rule: Rule, claims: Claims) -> RuleMatch:
    missed = rule.missed(claims)
    return RuleMatch(
        when=rule.when, fits=not missed, missed=missed, rights=permissions_json(rule.grant)
    )
