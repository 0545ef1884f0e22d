"""Decoding of text files, and of PEM files whose comments may be in any encoding."""

import pytest

from perdure.core.text_files import decode_text, to_utf8


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_unicode_is_read_with_or_without_a_mark(encoding: str, mark: str) -> None:
    content = f"{mark}# grün\r\na\rb\n".encode(encoding)
    assert decode_text(content) == "# grün\na\nb\n"
    assert to_utf8(content) == "# grün\r\na\rb\n".encode()


@pytest.mark.parametrize("mark", [b"", b"\xef\xbb\xbf"])
@pytest.mark.parametrize(
    "comment", [b"", "grün".encode("cp1252"), "証明書".encode("shift_jis"), b"\xed\xa0\x80\0"]
)
def test_pem_comment_is_preserved(comment: bytes, mark: bytes) -> None:
    pem = b"# " + comment + b"\r\n-----BEGIN CERTIFICATE-----\r\n"
    assert to_utf8(mark + pem) == pem
