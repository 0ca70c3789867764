"""A server's log stays readable for people and programs, whatever a peer puts into a value."""

import json
import os

import pytest
from processes import Megalfs, ask, wait_until

from megalfs.cli.log import Lines, SentSummary, is_journal


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("gpu-12:7427", "gpu-12:7427"),
        (217_000_000_000, "217000000000"),
        (0.41, "0.41"),
        ("two words", '"two words"'),
        ("a\n2026-12-17T00:00:00+0000 error forged", '"a\\n2026-12-17T00:00:00+0000 error forged"'),
        ("x=1", '"x=1"'),
        ("", '""'),
        ("\x1b[2J", '"\\u001b[2J"'),
    ],
)
def test_values_are_plain_words_or_quoted(value: str | float, shown: str) -> None:
    line = Lines(as_json=False, is_journal=True).line("info", "sent", {"to": value})
    assert line == f"<6>sent to={shown}"


def test_the_journal_is_detected_by_journal_stream() -> None:
    reader, writer = os.pipe()
    found = os.fstat(writer)
    assert is_journal({"JOURNAL_STREAM": f"{found.st_dev}:{found.st_ino}"}, writer)
    assert not is_journal({"JOURNAL_STREAM": "1:2"}, writer)
    assert not is_journal({}, writer)
    os.close(reader)
    os.close(writer)
    assert not is_journal({}, writer), "it is closed"


def test_a_node_logs_the_client_and_blob_of_a_transfer(megalfs: Megalfs) -> None:
    (megalfs.directory / "model.bin").write_bytes(b"m" * 1000)
    node = megalfs.seed("model.bin")
    oid = node.records[0]["oid"]
    assert ask(node.address, f"/v1/file/{oid}").status == 200
    wait_until(lambda: '"event": "sent"' in node.err, "the log has a line for it")
    lines = [json.loads(line) for line in node.err.splitlines()]
    (sent,) = [line for line in lines if line["event"] == "sent"]
    assert (sent["oid"], sent["to"], sent["bytes"], sent["level"]) == (oid, "127.0.0.1", 1000, "info")


def test_a_burst_of_transfers_takes_two_lines() -> None:
    written = []
    summary = SentSummary(written.append)
    for number in range(100):
        summary.add({"file": f"{number}", "bytes": 10})
    summary.flush()
    assert written == [{"file": "0", "bytes": 10}, {"transfers": 99, "bytes": 990}]
