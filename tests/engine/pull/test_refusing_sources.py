"""A source that refuses this machine does not confirm that its versions are the newest."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import force_setattr
from nodes import running, until, url

from megalfs.engine.swarm.announcer import Provider
from megalfs.engine.swarm.calls import OwnNodeError
from megalfs.engine.swarm.last_answers import LastAnswers, endpoints_of
from megalfs.errors import (
    MegalfsError,
    NotAuthorisedError,
    NotFoundError,
    RemoteProtocolError,
    TemporaryError,
)
from megalfs.syntax.hostport import HostPort

HEAD, OWN, BUCKET = HostPort("head", 7427), HostPort("gpu1", 7427), "s3://weights"


def after_ten_minutes(*results: tuple[HostPort | str, MegalfsError | None]) -> LastAnswers:
    """The first source answers once. Then every poll has the given results."""
    now = 1000.0
    answers = LastAnswers([str(place) for place, _ in results], clock=lambda: now)
    answers.record(results[0][0], None)
    for _ in range(10):
        now += 60
        for place, error in results:
            answers.record(place, error)
    return answers


@pytest.mark.parametrize("error", [NotAuthorisedError("only listed keys"), RemoteProtocolError("no node")])
def test_a_tracker_that_refuses_is_silent(error: MegalfsError) -> None:
    answers = after_ten_minutes((HEAD, error))
    assert answers.silent_since == 1000
    assert [each.why for each in answers.silent()] == [str(error)]


def test_a_bucket_that_refuses_expired_keys_confirms_nothing() -> None:
    assert after_ten_minutes((BUCKET, NotAuthorisedError("expired"))).silent_since == 1000


def test_the_own_address_in_a_shared_list_confirms_nothing() -> None:
    answers = after_ten_minutes((HEAD, TemporaryError("no route")), (OWN, OwnNodeError("own")))
    assert answers.silent_since == 1000
    assert [each.endpoint for each in answers.silent()] == [str(HEAD)]


def test_a_missing_name_is_no_outage() -> None:
    for other in ((BUCKET, None), (HEAD, None), (HEAD, NotFoundError("no such service"))):
        answers = after_ten_minutes(other, (BUCKET, NotAuthorisedError("no s3:ListBucket")))
        assert (answers.silent_since, answers.silent()) == (None, [])


@pytest.mark.parametrize("answers_again", [False, True])
def test_an_outage_is_reported_after_the_clock_was_set_back(answers_again: bool) -> None:
    now = 9000.0
    answers = LastAnswers([str(HEAD)], clock=lambda: now)
    answers.record(HEAD, None)
    now = 1000.0
    if answers_again:
        answers.record(HEAD, None)
    answers.record(HEAD, TemporaryError("no route"))
    assert answers.silent() == []
    now += 600
    assert answers.silence() == {str(HEAD): 600}
    assert [each.why for each in answers.silent()] == ["no route"]
    assert answers.silent_since == (1000 if answers_again else 9000)


def test_a_machine_that_starts_offline_in_1970_confirms_nothing() -> None:
    now = 20.0
    answers = LastAnswers([str(HEAD)], clock=lambda: now)
    answers.recall({str(HEAD): 1_800_000_000})
    now += 600
    answers.record(HEAD, TemporaryError("no route"))
    assert answers.silent_since == 1_800_000_000
    assert answers.silence() == {str(HEAD): 600}


# Only an answer from a source of names confirms that a kept version is the newest.


@pytest.mark.parametrize("source", ["this process", "a repository's tracker", "a tracker on this root"])
def test_an_announcement_counts_only_at_another_configured_tracker(tmp_path: Path, source: str) -> None:
    async def run() -> int | None:
        async with running(tmp_path, is_tracker=True) as tracker, running(tmp_path) as node:
            asked = node if source == "this process" else tracker
            if source == "a repository's tracker":
                node.announcer.add(Provider(scoped=lambda: {url(asked): set()}))
            else:
                force_setattr(node.settings, "trackers", (url(asked),))
            now = 1000.0
            node.announcer.last_answers = LastAnswers(endpoints_of(node.settings), clock=lambda: now)
            now += 600
            node.announcer.wake()
            await until(lambda: asked.announcer.request_count > 0 and not node.announcer._updating)
            assert node.announcer.last_answers.silent() == []
            return node.announcer.last_answers.silent_since

    assert asyncio.run(run()) == (None if source == "a tracker on this root" else 1000)
