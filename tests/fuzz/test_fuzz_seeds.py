"""The fuzzer starts from valid inputs. Mutations of an invalid one would stop at a parser's first check."""

from fuzz.fuzz_parsers import headers, read_header, targets

from megalfs.engine.formats.layout import Layout


def test_every_parser_accepts_its_unchanged_inputs() -> None:
    for parse, inputs in targets().values():
        for data in inputs:
            parse(data)


def test_the_headers_are_read_to_their_end() -> None:
    assert all(isinstance(read_header(data), Layout) for data in headers())
