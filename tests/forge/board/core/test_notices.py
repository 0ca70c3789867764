"""Which notices a bridge sends, and when."""

import pytest
from msgspec.structs import replace

from megalfs.engine.protocol.signing import SigningKey
from megalfs.errors import UsageError
from megalfs.forge.board.bridges.social import SocialUrl
from megalfs.forge.board.core.copies import missing_copies
from megalfs.forge.board.core.notes import CLOSED, COMMENT, ISSUE, OPEN, Note, NoteAuthor
from megalfs.forge.board.core.notices import Notice, NoticeLog, notices_of

BOB, EVE = (NoteAuthor.of(SigningKey(bytes([number]) * 32)) for number in (1, 2))


def issue(subject: str, now: int = 10) -> Note:
    return BOB.write(kind=ISSUE, tags=[("subject", subject)], content="", now=now)


def about(root: Note, kind: int, now: int, author: NoteAuthor = BOB) -> Note:
    return author.write(kind=kind, tags=[("e", root.id, "", "root")], content="text", now=now)


def notices(*notes: Note) -> list[Notice]:
    return notices_of("tiny", notes, (), since=10)


def drain(log: NoticeLog, waiting: list[Notice], now: float) -> tuple[NoticeLog, list[str]]:
    sent = []
    while notice := log.next("tiny", waiting, now):
        log = log.sent(notice, "post", now)
        sent.append(notice.head)
    return log, sent


def test_old_issues_comments_and_a_strangers_closing_give_no_notice() -> None:
    old = issue("old", 9)
    assert notices(old, about(old, COMMENT, 11), about(old, CLOSED, 12, EVE)) == []


def test_each_closing_is_an_event() -> None:
    old = issue("old", 9)
    first, reopened, second = about(old, CLOSED, 11), about(old, OPEN, 12), about(old, CLOSED, 13)
    log, sent = drain(NoticeLog(), notices(old, first), 11)
    assert sent == [f"tiny: closed issue {old.id[:7]}"]
    assert notices(old, first, reopened) == []
    assert drain(log, notices(old, first, reopened, second), 13)[1] == sent


def test_a_copy_for_nostr_is_the_same_event() -> None:
    first = issue("one")
    (copy,) = missing_copies(BOB, [first], "place")
    log, sent = drain(NoticeLog(), notices(copy), 10)
    assert len(sent) == 1
    assert drain(log, notices(copy, first), 10)[1] == []


def test_a_strangers_text_is_one_short_line_without_mentions() -> None:
    (notice,) = notices_of("n" * 100, [issue("@room \x1b\u202e＠ann@example.org " + "x" * 5000)], (), since=0)
    assert notice.detail.startswith("room annexample.org xxx")
    assert len(notice.text) <= 500


def test_ten_notices_in_ten_minutes_then_a_summary() -> None:
    waiting = [Notice((str(number),), f"notice {number}") for number in range(25)]
    log, sent = drain(NoticeLog(), waiting[:24], 1000)
    assert sent == [*(f"notice {number}" for number in range(10)), "tiny: and 14 more"]
    assert drain(log, waiting, 1599)[1] == []
    assert drain(log, waiting, 1600)[1] == ["notice 24"]
    assert drain(replace(log, not_before=1601), waiting, 1600)[1] == []


def test_an_item_that_is_hidden_during_an_outage_is_not_posted() -> None:
    spam, real = notices(issue("spam"), issue("real", 11))
    log = NoticeLog(pending=spam)
    assert log.next("tiny", [real, spam], 12) == spam
    assert drain(log, [real], 12)[1] == [real.head]


def test_only_loopback_gets_a_token_without_tls() -> None:
    assert SocialUrl.parse("matrix://m.example/%23a:example") == SocialUrl("https://m.example", "#a:example")
    assert SocialUrl.parse("mastodon://[::1]:3000/") == SocialUrl("http://[::1]:3000", "")
    for text in (
        "matrix://m.example",
        "matrix://m.example/a",
        "mastodon://secret@m.example",
        "mastodon://a/b",
    ):
        with pytest.raises(UsageError) as caught:
            SocialUrl.parse(text)
        assert "secret" not in caught.value.line
