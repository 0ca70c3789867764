"""Frequent commands do no start-up work that they do not need."""

import argparse
import re
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec

import pytest
from processes import REPOSITORY, environment

from megalfs.cli.main import FAMILIES, command_in, make_parser


def test_publish_imports_neither_asyncio_nor_numpy_nor_repositories(tmp_path):
    unused = {"asyncio", "numpy", "megalfs.forge.repos.table"}
    assert all(map(find_spec, unused))  # a stale name would always pass
    (tmp_path / "file").write_bytes(bytes(300_000))
    code = (
        "import os, sys; from megalfs.cli.main import main;"
        "assert main(['publish', 'file'], os.environ) == 0;"
        f"print({unused} & set(sys.modules))"
    )
    environ = environment(tmp_path, {"MEGALFS_LISTEN": "127.0.0.1:7427"})
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, env=environ, cwd=tmp_path, check=True
    )
    assert done.stdout.splitlines()[-1] == "set()"


def test_a_pull_imports_neither_downloads_from_the_hub_nor_aiohttp():
    unused = {"megalfs.hub.pull.model", "aiohttp", "statistics"}
    assert all(map(find_spec, unused))
    code = f"import sys, megalfs.hub.pull.scheme, megalfs.engine.api; print({unused} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"


def test_a_pull_of_one_file_from_peers_imports_no_http_client():
    unused = {
        "http.client",
        "email",
        "html",
        "megalfs.engine.pull.small",
        "megalfs.engine.publish.publishing",
    }
    assert all(map(find_spec, unused))
    code = f"import sys, megalfs.cli.running, megalfs.engine.api; print({unused} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"


def test_the_early_exit_follows_threads_and_handlers_and_keeps_the_output():
    code = """
import atexit, threading, megalfs.cli.main as cli
def command(*_):
    atexit.register(print, "handler")
    threading.Thread(target=lambda: (threading.main_thread().join(), print("thread"))).start()
    return 9
cli.main = command
cli.entry()
"""
    done = subprocess.run([sys.executable, "-Ec", code], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (9, "thread\nhandler\n", "")


@pytest.mark.parametrize("command", ["publish", "pull"])
def test_the_parser_of_one_command_agrees_with_the_full_parser(command):
    argv = ["--root", "here", command, "file", "--json"]
    short, full = (vars(parser.parse_args(argv)) for parser in (make_parser(command), make_parser()))
    assert short.pop("parser").format_help() == full.pop("parser").format_help()
    assert short == full


@pytest.mark.parametrize(
    ("line", "command"),
    [
        ("-q pull run", "pull"),
        ("-qv --root run --json --persona=ann pull", "pull"),
        ("--persona pull --debug --root=x run", "run"),
        ("--help pull", ""),
        ("--root", ""),
    ],
)
def test_the_command_is_found_after_the_common_flags(line, command):
    assert command_in(line.split()) == command


def test_each_family_lists_the_commands_that_it_adds():
    for family, names in FAMILIES.items():
        commands = argparse.ArgumentParser().add_subparsers()
        import_module(f"megalfs.{family}").add_commands(commands)
        assert tuple(commands.choices) == names


# Commands and nodes load mango, the registry and the bridges only when they are used.


PROGRAM = """
import sys, megalfs.cli.main, megalfs.remotes.service, megalfs.remotes.direct
megalfs.cli.main.make_parser()
print(*sys.modules)
"""
OPTIONAL = {"mango", "ethereum", "ipfs", "json_rpc", "bitcoin", "social", "bridge", "notices", "pack", "rlp"}


def test_optional_parts_are_not_imported() -> None:
    loaded = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True).split()
    assert "megalfs.remotes.service" in loaded
    assert {path.stem for path in (REPOSITORY / "megalfs").rglob("*")} >= OPTIONAL
    ours = [name for name in loaded if re.match(r"megalfs\.(?!cli|forge\.commands)", name)]
    assert [name for name in ours if OPTIONAL & set(name.split("."))] == []
