"""Cookies of browsers that have signed in."""

from random import Random

from perdure.access.sessions import (
    COOKIE,
    ENDED_MAX,
    SESSION_KEY_MS,
    Sessions,
    cookie_header,
    end_session,
    end_sessions,
    find_cookie,
    find_sessions,
    has_ended,
    read,
    renew,
    sign,
    sign_in_cookie,
    sign_in_cookie_header,
    without_cookie,
)
from perdure.core.limits import SESSION_MS
from perdure.web.codec_interface import Headers

DIGEST = bytes(range(32))
FIRST = renew(Sessions(), 1, 1_000)


def test_a_cookie_is_read_until_it_expires() -> None:
    value = sign(DIGEST, FIRST, 2_000 + SESSION_MS)
    assert read(value, FIRST, 2_000 + SESSION_MS - 1) == DIGEST
    assert read(value, FIRST, 2_000 + SESSION_MS) is None
    assert read(value, renew(Sessions(), 2, 1_000), 2_000) is None


def test_signing_keys_change_daily_and_are_kept_as_long_as_their_cookies() -> None:
    assert not Sessions().has_current(0)
    last_ms = 1_000 + SESSION_KEY_MS - 1
    assert FIRST.has_current(last_ms)
    assert not FIRST.has_current(last_ms + 1)
    value = sign(DIGEST, FIRST, last_ms + SESSION_MS)
    second = renew(FIRST, 2, last_ms + 1)
    assert read(value, second, last_ms + SESSION_MS - 1) == DIGEST
    assert len(renew(second, 3, last_ms + 1 + SESSION_KEY_MS).keys) == 2


def test_signed_out_caller_needs_a_newer_cookie() -> None:
    old, new = (sign(DIGEST, FIRST, at_ms + SESSION_MS) for at_ms in (5_000, 5_001))
    after = renew(end_sessions(FIRST, "key/a", 5_000), 2, 6_000)
    assert has_ended(after, "key/a", old) and not has_ended(after, "key/a", new)
    assert not has_ended(after, "key/b", old)
    later = end_sessions(after, "key/b", 5_000 + SESSION_MS)
    assert list(later.ended) == ["key/b"]  # cookies of the other have expired


def test_changed_cookies_are_refused() -> None:
    value, random = sign(DIGEST, FIRST, SESSION_MS), Random(3)
    for at in range(len(value)):
        other = "A" if value[at] != "A" else "B"
        assert read(value[:at] + other + value[at + 1 :], FIRST, 0) is None
    for _ in range(1_000):
        text = "".join(chr(random.randrange(256)) for _ in range(random.randrange(120)))
        assert read(text, FIRST, 0) is None
    assert read("", FIRST, 0) is None


def test_the_cookie_is_found_among_others() -> None:
    for is_secure in (True, False):
        name, header = cookie_header(FIRST.cookie, "abc=", is_secure=is_secure)
        assert name == b"set-cookie"
        cookie = header.partition(b";")[0]
        headers = [(b"cookie", b"a=b"), (b"cookie", b"x=y; " + cookie + b";z=")]
        assert find_cookie(headers, FIRST.cookie) == "abc="
        assert b"HttpOnly; SameSite=Strict" in header
        assert header.endswith(b"; Secure") == header.startswith(b"__Host-") == is_secure
        rest = [(b"cookie", b"a=b"), (b"cookie", b"x=y; z=")]
        assert without_cookie(headers) == rest
        assert without_cookie([(b"a", b"b"), (b"cookie", cookie)]) == [(b"a", b"b")]
    others: Headers = [(b"cookie", b"xperdure=1; perdure2=3"), (b"a", b"perdure=4")]
    assert find_cookie(others, COOKIE) is None


def test_clusters_at_ports_of_one_host_have_their_own_cookies() -> None:
    clusters = (FIRST, renew(Sessions(), 2, 1_000))
    cookies = {each.cookie: sign(DIGEST, each, 9_000) for each in clusters}
    sent: Headers = [(b"cookie", f"{name}={value}".encode()) for name, value in cookies.items()]
    for each in clusters:
        assert find_sessions(sent, each, 2_000) == {each.cookie: cookies[each.cookie]}
        assert renew(end_sessions(each, "key/a", 0), 3, 90_000_000).cookie == each.cookie


def test_cookies_of_earlier_releases_are_valid() -> None:
    before = Sessions(FIRST.keys)
    assert before.cookie == COOKIE
    value = sign(DIGEST, before, 90_000_000)
    sent: Headers = [(b"cookie", f"{COOKIE}={value}".encode())]
    assert find_sessions(sent, renew(before, 2, 80_000_000), 80_000_000) == {COOKIE: value}
    assert find_sessions(sent, renew(Sessions(), 2, 1_000), 2_000) == {}


def test_services_see_no_cookie_of_a_sign_in() -> None:
    _, header = sign_in_cookie_header("0123456789abcdef" * 4, "abc", is_secure=False)
    cookie = header.partition(b";")[0]
    assert find_cookie([(b"cookie", cookie)], sign_in_cookie("0123456789abcdef" * 4)) == "abc"
    assert without_cookie([(b"cookie", b"a=b; " + cookie)]) == [(b"cookie", b"a=b")]
    assert without_cookie([(b"cookie", b"perdure-sign-in-x=b")]) == [
        (b"cookie", b"perdure-sign-in-x=b")
    ]


def test_signing_out_ends_one_session_however_its_cookie_is_spelled() -> None:
    own, other = (sign(DIGEST, FIRST, at_ms + SESSION_MS) for at_ms in (5_000, 4_000))
    after = renew(end_session(FIRST, "key/a", own, 6_000, spares_others=True), 2, 7_000)
    assert has_ended(after, "key/a", own) and not has_ended(after, "key/a", other)
    assert read(f".{own}", after, 7_000) == DIGEST and has_ended(after, "key/a", f".{own}")
    assert list(end_sessions(after, "key/b", 6_000 + SESSION_MS).ended) == ["key/b"]


def test_older_nodes_get_a_revocation_that_covers_a_cookie_from_a_faster_clock() -> None:
    value = sign(DIGEST, FIRST, 9_000 + SESSION_MS)
    after = end_session(FIRST, "key/a", value, 6_000, spares_others=False)
    assert after.ended == {"key/a": 9_000} and has_ended(after, "key/a", value)


def test_a_full_register_takes_one_entry_per_caller() -> None:
    sessions = Sessions(FIRST.keys, {f"{number:x}": 2_000 for number in range(ENDED_MAX - 1)})
    for at_ms in range(5_000, 5_005):
        value = sign(DIGEST, FIRST, at_ms + SESSION_MS)
        sessions = end_session(sessions, "key/a", value, at_ms, spares_others=True)
        assert has_ended(sessions, "key/a", value)
    assert len(sessions.ended) == ENDED_MAX + 1
