"""The version that a server falls back to, and what its machine remembers."""

from megalfs.keep.core.serving import KILLED, ServerFailure, ServerMemory, ServerState, StartedVersion

A, B, C = (StartedVersion(digit * 64, digit) for digit in "abc")


def started(*steps: StartedVersion | None, is_retry: bool = False) -> ServerState:
    """Starts some versions in turn. None lets the last start count."""
    serving = ServerState()
    for step in steps:
        serving = serving.starting(step, is_probed=True, is_retry=is_retry) if step else serving.counted()
    return serving


def paths(serving: ServerState) -> str:
    return "".join(each.path for each in serving.versions)


def test_the_earlier_version_is_the_last_that_has_counted_or_else_the_last_that_ran() -> None:
    assert paths(started(A, B, C)) == "cb"
    assert paths(started(A, None, B, C)) == "ca"
    assert paths(started(A, None, A, B, C)) == "ca", "a second start does not undo that it has counted"
    assert paths(started(A, B, B)) == "ba"
    assert paths(started(A, None, B, None)) == "b"


def test_only_an_answer_makes_a_server_ready() -> None:
    assert [started(A).state, started(A, None).state] == ["starting", "ready"]
    assert ServerState().starting(A, is_probed=False).counted().state == "running"


def test_a_failure_outlasts_that_of_its_fallback() -> None:
    memory = ServerMemory("/m", "m", last=started(A, B)).with_failure(ServerFailure(B.oid, "why", "m", 2))
    memory = memory.with_report(started(A)).with_failure(ServerFailure(A.oid, "why", "m", 1))
    assert (memory.has_failed(B.oid), paths(memory.usable)) == (True, "a")


def test_a_start_that_counts_ends_the_failure_of_a_kill() -> None:
    """The next `run` has started before the node has noticed the kill."""
    memory = ServerMemory("/m", "m", last=started(B)).with_failure(ServerFailure(B.oid, KILLED, "m", 2))
    assert memory.with_report(started(B)).has_failed(B.oid)
    assert memory.with_report(started(B, None)).failure is None


def test_only_a_retry_that_counts_ends_a_failure() -> None:
    memory = ServerMemory("/m", "m", last=started(B)).with_failure(ServerFailure(B.oid, "why", "m", 2))
    assert not memory.last.versions
    assert memory.with_report(started(B, None)).has_failed(B.oid), "another server of the machine"
    assert memory.with_report(started(B, is_retry=True)).has_failed(B.oid)
    assert not memory.with_report(started(B, None, is_retry=True)).has_failed(B.oid)
