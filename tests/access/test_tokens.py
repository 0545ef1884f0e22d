"""Checks of JSON Web Tokens, with every way to forge one that their standards warn about."""

import base64
import hmac
import json
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from tests.access.oidc_issuer import AUDIENCE, SigningKey

from perdure.access.tokens import (
    Claims,
    UnknownKey,
    check_claims,
    check_token,
    read_key_set,
    read_unchecked,
)
from perdure.core.errors import CredentialsRefused

ISSUER = "https://login.example"
NOW_S = 1_800_000_000.0
GOOD: dict[str, Any] = {"iss": ISSUER, "aud": AUDIENCE, "sub": "alice", "exp": NOW_S + 60}


def check(token: str, *keys: dict[str, Any]) -> Claims:
    key_set = read_key_set(json.dumps({"keys": keys}).encode())
    claims = check_token(token, read_unchecked(token), key_set)
    check_claims(claims, ISSUER, AUDIENCE, NOW_S)
    return claims


def encode(part: object) -> str:
    text = part if isinstance(part, str) else json.dumps(part)
    return base64.urlsafe_b64encode(text.encode()).rstrip(b"=").decode()


@pytest.mark.parametrize("algorithm", ["RS256", "PS256", "ES256", "ES384", "EdDSA"])
def test_algorithms(algorithm: str) -> None:
    key, other = SigningKey(algorithm), SigningKey(algorithm)
    assert check(key.sign(GOOD), key.public)["sub"] == "alice"
    with pytest.raises(CredentialsRefused, match="signature"):
        check(other.sign(GOOD), key.public)


def test_token_without_signature_is_refused() -> None:
    key = SigningKey()
    for algorithm in ("none", "None", "", None):
        token = f"{encode({'alg': algorithm})}.{encode(GOOD)}."
        with pytest.raises(CredentialsRefused, match="algorithm"):
            check(token, key.public)


def test_public_key_is_no_shared_secret() -> None:
    """A library that lets the token choose would check a MAC with the text of the public key."""
    key = SigningKey("RS256")
    public = key.private.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    signed = f"{encode({'alg': 'HS256', 'kid': key.key_id})}.{encode(GOOD)}"
    seal = hmac.digest(public, signed.encode(), "sha256")
    token = f"{signed}.{base64.urlsafe_b64encode(seal).rstrip(b'=').decode()}"
    with pytest.raises(CredentialsRefused, match="algorithm"):
        check(token, key.public)


def test_algorithm_must_fit_the_key() -> None:
    rsa, curve = SigningKey("RS256"), SigningKey("ES256")
    with pytest.raises(UnknownKey):
        check(rsa.sign(GOOD), curve.public)
    with pytest.raises(UnknownKey):
        check(rsa.sign(GOOD), {**rsa.public, "alg": "PS256"})
    with pytest.raises(ValueError, match="no keys"):
        check(rsa.sign(GOOD), {**rsa.public, "use": "enc"})


def test_key_is_found_by_its_id() -> None:
    first, second = SigningKey(key_id="first"), SigningKey(key_id="second")
    keys = first.public, second.public
    assert check(second.sign(GOOD), *keys)
    with pytest.raises(UnknownKey):
        check(SigningKey(key_id="third").sign(GOOD), *keys)
    without_id = first.sign(GOOD, kid=None)
    with pytest.raises(UnknownKey):
        check(without_id, *keys)
    assert check(without_id, first.public)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"aud": "other"}, "audience"),
        ({"aud": ["other", AUDIENCE + "x"]}, "audience"),
        ({"aud": None}, "audience"),
        ({"iss": ISSUER + "/"}, "different issuer"),
        ({"exp": NOW_S - 60}, "has expired"),
        ({"exp": None}, "never expires"),
        ({"exp": "2099"}, "no valid `exp`"),
        ({"exp": True}, "no valid `exp`"),
        ({"exp": 10**400}, "no valid `exp`"),
        ({"nbf": NOW_S + 61}, "isn't valid yet"),
        ({"iat": NOW_S + 61}, "isn't valid yet"),
    ],
)
def test_claims_are_checked(changes: dict[str, Any], words: str) -> None:
    key = SigningKey()
    with pytest.raises(CredentialsRefused, match=words):
        check(key.sign({**GOOD, **changes}), key.public)


def test_clocks_may_differ_by_a_minute() -> None:
    key = SigningKey()
    late = {"exp": NOW_S - 59, "nbf": NOW_S + 59, "iat": NOW_S + 59, "aud": ["x", AUDIENCE]}
    assert check(key.sign({**GOOD, **late}), key.public)


@pytest.mark.parametrize(
    "token",
    [
        "",
        "secret",
        "..",
        "a.b.c",
        "é.é.é",
        f"{encode([])}.{encode({})}.",
        f"{encode('no JSON')}.{encode({})}.",
        f"{encode({'alg': 'ES256'})}.{encode('[' * 5000)}.",
        f"{encode({'alg': 'ES256'})}.{encode({'iss': 1})}.",
        f"{encode({'alg': 'ES256', 'crit': ['x']})}.{encode(GOOD)}.",
        f"{encode({'alg': ['ES256']})}.{encode(GOOD)}.",
    ],
)
def test_malformed_tokens_are_refused(token: str) -> None:
    with pytest.raises(CredentialsRefused) as refused:
        read_unchecked(token)
    assert "secret" not in refused.value.message


def test_expiry_that_is_no_number_does_not_last_for_ever() -> None:
    key = SigningKey()
    claims = json.dumps(GOOD).replace(str(GOOD["exp"]), "NaN")
    signed = jwt.api_jws.encode(claims.encode(), key.private, "ES256", {"kid": key.key_id})
    with pytest.raises(CredentialsRefused):
        check(signed, key.public)
