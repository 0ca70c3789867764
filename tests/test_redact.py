"""Secrets of URLs, and local paths, are left out of what is shown."""

import pickle

import pytest
from processes import Megalfs

from megalfs.engine.protocol.refusals import refusal_of
from megalfs.errors import MegalfsError, StoreError
from megalfs.redact import shown_url, without_paths, without_secrets

OID = "0a" * 32


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("https://host/{oid}?token=SECRET", "https://host/{oid}"),
        ("https://host:8443/a?next=http://u@b#SECRET", "https://host:8443/a"),
        ("https://host?user=a@b&key=SECRET", "https://host"),
        ("https://ann:SECRET@host/a", "https://...@host/a"),
        ("https://SECRET@[::1]:9/a", "https://...@[::1]:9/a"),
        ("http://ann:SE/C?R@ET@host/a", "http://...@host/a"),
        ("wss://host/v3/9aa3d95b3bc440fa88ea12eaa4456161", "wss://host/v3/..."),
        ("https://host/SECRET0123456789abcdef/{oid}", "https://host/.../{oid}"),
    ],
)
def test_a_url_is_shown_without_its_secrets(url: str, shown: str) -> None:
    assert shown_url(url) == shown_url(shown) == shown
    for text in ("{} refused (403)", "cannot reach {}: no route", "not usable: '{}'"):
        error = MegalfsError(text.format(url), hint=text.format(url))
        assert str(error) == error.hint == text.format(shown)
        assert "SECRET" not in repr(pickle.dumps(error))


@pytest.mark.parametrize(
    "text",
    [
        f"http://[::1]:7427/v1/file/{OID} is unavailable",
        f"https://host:443/org/Meta-Llama-3-70B-Instruct-GGUF/resolve/{OID[:40]}/a@b.json",
        "https://host/org/StableDiffusionControlNet/ has no such file",
        "git clone 'p2p://KEY@RELAY/tiny.git?addr=alice:9000'",
        "is hf://org/model right? 5 MB/s and/or 3 / 4 of 'sub/a.bin'",
    ],
)
def test_other_text_stays(text: str) -> None:
    assert without_paths(without_secrets(text)) == text


@pytest.mark.parametrize("text", ["Invalid header b'Bearer {}\\n'", "p2p://KEY/a.git?addr=b:1&invite={}"])
def test_tokens_are_left_out(text: str) -> None:
    assert without_secrets(text.format(OID)) == text.format("...")


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("'/srv/acme/offer' changed since it was hashed", "<path> changed since it was hashed"),
        ("cannot use '/srv/ann's acme/a b': no space", "cannot use <path>: no space"),
        ('cannot use "/srv/ann\'s acme": no space', "cannot use <path>: no space"),
        ("cannot move '/srv/a' to '/srv/acme': busy", "cannot move <path>: busy"),
        ("cannot use '/srv/acme'", "cannot use <path>"),
        ("cannot use '/srv/cut off acme", "cannot use <path>"),
        ("fatal: /srv/my acme/a.git is damaged", "fatal: <path>"),
        ("'/srv/a' is gone; run megalfs repair ~/acme", "<path> is gone; run megalfs repair <path>"),
        ("no file:///srv/acme", "no <path>"),
    ],
)
def test_a_peer_is_told_no_path(text: str, told: str) -> None:
    assert refusal_of(StoreError(text))[1] == told


@pytest.mark.parametrize("flags", [(), ("--json",)])
def test_config_show_prints_no_secret(megalfs: Megalfs, flags: tuple[str, ...]) -> None:
    megalfs.environ |= {
        "MEGALFS_ORIGINS": "https://origin/{oid}?token=SECRET",
        "MEGALFS_ETHEREUM": "https://provider/v2/SECRET-in_a-few_short-runs",
        "MEGALFS_KEEP_HOOK": "curl https://ann:SECRET@server/reload",
    }
    shown = megalfs.ok("config", "show", *flags)
    assert "SECRET" not in shown.out.replace("CLUSTER_SECRET", "") + shown.err
    assert "https://origin/{oid}" in shown.out
    assert "origins is shown without" in shown.err
