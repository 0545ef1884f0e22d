"""Keys of issuers, which change and go away, and callers that are identified by tokens."""

from contextlib import suppress
from typing import Any

import pytest
from tests.access.followed_issuer import Clock, followed, has_tried
from tests.access.oidc_issuer import AUDIENCE, SigningKey
from tests.support.polling import until
from tests.web.loopback import run

from perdure.access.issuers import (
    ISSUER_KEYS_USED_MS,
    ISSUER_RETRY_MS,
    TOKEN_CHECKS_PER_ADDRESS,
    TOKEN_CHECKS_PER_SECOND,
)
from perdure.access.permissions import Permission
from perdure.access.rules import Issuer, check_issuer_url
from perdure.core.errors import CredentialsRefused, IssuerUnavailable, NoRuleFits, TooManyRequests


def test_token_names_the_caller_and_its_rights() -> None:
    async def work() -> None:
        async with followed() as (issuers, server):
            token = server.token(groups=["shop"], sub="alice@example.com\n")
            with pytest.raises(IssuerUnavailable, match="fetching them now"):
                issuers.identify(token)
            await until(has_tried(issuers))
            caller = issuers.identify(token)
            assert caller.name == "oidc/corp/alice@example.com%0A"
            assert caller.may(Permission.CALL, "Shop", "buy") and not caller.may(Permission.OWN)
            assert issuers.identify(token) is caller  # remembered
            with pytest.raises(NoRuleFits, match="groups"):
                issuers.identify(server.token(groups=["other"]))
            with pytest.raises(CredentialsRefused, match="issuer"):
                issuers.identify(server.token(groups="shop", iss="https://other.example"))
            assert server.requests == ["/.well-known/openid-configuration", "/keys"]

    run(work)


def test_remembered_token_expires() -> None:
    async def work() -> None:
        clock = Clock()
        async with followed(clock) as (issuers, server):
            await until(has_tried(issuers))
            token = server.token(groups="shop")
            issuers.identify(token)
            clock.added_ms = 3_700_000
            with pytest.raises(CredentialsRefused, match="has expired"):
                issuers.identify(token)

    run(work)


def test_cached_keys_are_dropped_when_the_key_set_url_changes():
    async def work():
        async with followed() as (issuers, server):
            await until(has_tried(issuers))
            token = server.token(groups="shop")
            issuers.identify(token)
            moved = Issuer(url=server.url, audience=AUDIENCE, jwks_url=f"{server.url}/other")
            issuers.replace({"corp": moved})
            with pytest.raises(IssuerUnavailable):
                issuers.identify(token)

    run(work)


def test_changed_rules_hold_for_remembered_tokens() -> None:
    async def work() -> None:
        async with followed() as (issuers, server):
            await until(has_tried(issuers))
            token = server.token(groups="shop")
            issuers.identify(token)
            issuers.replace({"corp": Issuer(url=server.url, audience=AUDIENCE)})
            with pytest.raises(NoRuleFits, match="no rule"):  # its keys are still known
                issuers.identify(token)
            issuers.replace({})
            with pytest.raises(CredentialsRefused, match="issuer"):
                issuers.identify(token)

    run(work)


def test_new_key_is_fetched_when_a_token_needs_it() -> None:
    async def work() -> None:
        clock = Clock()
        async with followed(clock) as (issuers, server):
            await until(has_tried(issuers))
            new = SigningKey(key_id="second")
            server.keys.append(new)
            token = server.token(new, groups="shop")
            with pytest.raises(IssuerUnavailable):
                issuers.identify(token)
            assert len(server.requests) == 2  # not again within half a minute
            clock.added_ms = ISSUER_RETRY_MS
            with pytest.raises(IssuerUnavailable):
                issuers.identify(token)
            await until(lambda: issuers.status()[0].key_count == 2)
            assert issuers.identify(token).name == "oidc/corp/alice"

    run(work)


def test_last_keys_are_used_for_a_day_while_the_issuer_is_away() -> None:
    async def work() -> None:
        clock = Clock()
        async with followed(clock) as (issuers, server):
            await until(has_tried(issuers))
            server.mode = "down"
            clock.added_ms = ISSUER_KEYS_USED_MS - 60_000
            now_s = clock.now_ms() // 1000
            times = {"exp": now_s + 3600, "iat": now_s}
            assert issuers.identify(server.token(groups="shop", **times))
            clock.added_ms += 120_000
            with pytest.raises(IssuerUnavailable):
                issuers.identify(server.token(groups="shop", sub="bob", **times))
            await until(lambda: issuers.status()[0].failure is not None)
            with pytest.raises(IssuerUnavailable, match="status 503"):
                issuers.identify(server.token(groups="shop", sub="bob", **times))

    run(work)


def test_endless_answer_is_cut() -> None:
    async def work() -> None:
        async with followed() as (issuers, server):
            server.mode = "endless"
            await until(has_tried(issuers))
            failure = issuers.status()[0].failure
            assert failure is not None and "larger than" in failure

    run(work)


def test_document_of_another_issuer_is_refused() -> None:
    async def work() -> None:
        async with followed() as (issuers, server):
            await until(has_tried(issuers))
            issuers.replace({"corp": Issuer(url=f"{server.url}/", audience=AUDIENCE)})
            await until(has_tried(issuers))
            failure = issuers.status()[0].failure
            assert failure is not None and "use exactly this value" in failure

    run(work)


def test_token_file_authenticates_the_node(tmp_path: Any) -> None:
    """The API server of Kubernetes shows its keys to service accounts only."""
    file = tmp_path / "token"
    file.write_text("service-account\n")

    async def work() -> None:
        async with followed(token_file=str(file)) as (issuers, server):
            await until(has_tried(issuers))
            assert server.authorization == b"Bearer service-account"

    run(work)


def test_new_tokens_are_limited() -> None:
    async def work() -> None:
        clock = Clock()
        async with followed(clock) as (issuers, server):
            await until(has_tried(issuers))
            token = server.token(groups="other")

            def check(address: str, count: int) -> None:
                for _ in range(count):
                    with suppress(NoRuleFits):
                        issuers.identify(token, address)

            check("10.0.0.1", TOKEN_CHECKS_PER_ADDRESS)
            with pytest.raises(TooManyRequests):
                check("10.0.0.1", 1)
            for number in range(2, TOKEN_CHECKS_PER_SECOND // TOKEN_CHECKS_PER_ADDRESS + 1):
                check(f"10.0.0.{number}", TOKEN_CHECKS_PER_ADDRESS)
            with pytest.raises(TooManyRequests):
                check("10.0.1.1", 1)
            clock.added_ms = 1000
            check("10.0.0.1", 1)

    run(work)


@pytest.mark.parametrize("url", ["http://login.example", "ftp://x", "login.example", ""])
def test_issuers_need_https(url: str) -> None:
    with pytest.raises(ValueError, match="http"):
        check_issuer_url(url)
    check_issuer_url("https://login.example/realms/shop")
    check_issuer_url("http://localhost:8081")
