"""Checks the import rules of DESIGN.md section 1, a few conventions, and that documents match the code."""

import ast
import builtins
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

REPOSITORY = Path(__file__).resolve().parent.parent
PACKAGE = REPOSITORY / "megalfs"
MODULES = sorted(PACKAGE.rglob("*.py"))
FUNCTION_LINES_MAX = 70

# The folders of the engine. Each imports only those before it.
ENGINE = [
    f"engine.{name}"
    for name in (
        *("formats", "protocol", "chunk", "disk", "store", "net", "publish", "writing"),
        *("swarm", "names", "node", "pull", "cluster", "api"),
    )
]
BASICS = {"errors", "version", "syntax", "config", "buffers", "cpus", "redact", "on_disk"}
# The top folders above the engine. Each imports only those before it.
ORDER = [
    *("catalogs", "stored", "hub", "git", "forge", "lfs", "remotes", "send", "keep", "fleet", "integrations"),
    *("api", "devices", "training", "loading", "checkpoints", "dcp", "cli"),
]
# For each layer, the layers or single modules that it may import. Unlisted modules import nothing from megalfs.
ALLOWED = {
    **{layer: {*ENGINE[:place], *BASICS} for place, layer in enumerate(ENGINE)},
    **{layer: {*ORDER[:place], *ENGINE, *BASICS} for place, layer in enumerate(ORDER)},
    "engine.net": {*ENGINE[:4], *BASICS},
    "lfs": {"forge.for_lfs", "forge.repos.shared_objects", "git", *ENGINE, *BASICS},
    "git": {*ENGINE, *BASICS},
    "forge": {"git", *ENGINE, *BASICS},
    "send": {*ENGINE, *BASICS},
    "config": {"syntax", "errors", "on_disk"},
    "syntax": {"errors", "redact"},
    "cpus": {"errors"},
    "errors": {"redact"},
    "__main__": {"cli"},
    "__init__": {*ORDER, *ENGINE, "errors", "version"},
}
# I/O, clocks, threads, randomness and logging are forbidden in code that a simulation must run.
IMPURE = {
    "asyncio", "concurrent", "ctypes", "fcntl", "http", "io", "logging", "multiprocessing", "mmap", "os", "pathlib",
    "queue", "secrets", "select", "selectors", "shutil", "signal", "socket", "sqlite3", "ssl", "subprocess", "sys",
    "tempfile", "threading", "time", "urllib.request", "uuid", "warnings",
}  # fmt: skip
# What the pure layers may use from outside the standard library.
PURE_LIBRARIES = {"numpy", "btclib_libsecp256k1", "cryptography", "msgspec", "_typeshed"}
PURE_LIBRARIES |= {"base58", "bech32"}
PURE_BASICS = {"errors", "redact", "version"}
PURE = {"core", "formats", "protocol", "chunk", "syntax"}


def name_of(path: Path) -> str:
    """The module's name below `megalfs`."""
    return ".".join(path.relative_to(PACKAGE).with_suffix("").parts)


def layer_of(name: str) -> str:
    parts = name.split(".")
    return ".".join(parts[: 2 if parts[0] == "engine" else 1])


def is_pure(name: str) -> bool:
    """`send/protocol.py` is a file, not the engine's folder."""
    return bool(PURE & set(name.split("."))) and name != "send.protocol"


def imports_of(nodes: list[ast.AST], path: Path) -> Iterator[tuple[int, str]]:
    """Line and absolute name of every import, those inside functions and under TYPE_CHECKING included."""
    package = ["megalfs", *path.relative_to(PACKAGE).parts[:-1]]
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = ".".join(package[: len(package) + 1 - node.level]) if node.level else ""
            module = ".".join(part for part in (base, node.module or "") if part)
            if module != "megalfs" or not all((PACKAGE / f"{each.name}.py").exists() for each in node.names):
                yield node.lineno, module
            if module.startswith("megalfs"):
                yield from ((node.lineno, f"{module}.{alias.name}") for alias in node.names)


class Module(NamedTuple):
    """A file of the package, read and parsed once for all tests."""

    path: Path
    text: str
    nodes: list[ast.AST]
    """All nodes of its syntax tree, the root first."""
    imports: list[tuple[int, str]]


@pytest.fixture(scope="module")
def modules() -> list[Module]:
    found = []
    for path in MODULES:
        text = path.read_text(encoding="utf-8")
        nodes = list(ast.walk(ast.parse(text)))
        found.append(Module(path, text, nodes, list(imports_of(nodes, path))))
    return found


def test_imports_point_inward(modules: list[Module]) -> None:
    known = {name_of(each.path) for each in modules} | {"config"}
    wrong = set()
    for path, _, _, imports in modules:
        importer = name_of(path)
        layer = layer_of(importer)
        for line, name in imports:
            imported = name.removeprefix("megalfs.")
            if name.startswith("megalfs_ext"):
                assert layer not in {*BASICS, "api", "__init__"}, f"{path}:{line}"
            elif (
                imported != name
                and imported in known
                and layer_of(imported) not in {layer, *ALLOWED.get(layer, ())}
                and imported not in ALLOWED.get(layer, ())
            ):
                wrong.add((importer, imported))
    assert not wrong


def test_no_import_cycles(modules: list[Module]) -> None:
    """Covers top-level, function-level and type-only imports: one of two modules must come first."""
    names = {
        ".".join(each.path.relative_to(REPOSITORY).with_suffix("").parts).removesuffix(".__init__"): each
        for each in modules
    }
    imported = {
        module: {name for _, name in each.imports} & names.keys() - {module} for module, each in names.items()
    }
    while leaves := [module for module, others in imported.items() if not others & imported.keys()]:
        for leaf in leaves:
            del imported[leaf]
    reached = {module: reach(module, imported) for module in imported}
    circles = {
        frozenset(other.removeprefix("megalfs.") for other in others if module in reached[other])
        for module, others in reached.items()
        if module in others
    }
    assert not circles, f"these import each other: {[sorted(circle) for circle in circles]}"


def reach(module: str, imported: dict[str, set[str]]) -> set[str]:
    """Every module that this one imports, directly or indirectly."""
    reached: set[str] = set()
    ahead = [module]
    while ahead:
        new = imported.get(ahead.pop(), set()) & imported.keys() - reached
        reached |= new
        ahead += new
    return reached


def test_processes_are_started_in_one_place(modules: list[Module]) -> None:
    """`git/gitcmd.py` runs git with our settings or the user's. The agent is exempt: it imports little."""
    for path, _, _, imports in modules:
        if path.relative_to(PACKAGE).as_posix() not in {
            "git/gitcmd.py",
            "git/agent/prune.py",
            "git/agent/repository.py",
            "git/agent/custom.py",
            "git/agent/login.py",
            "hub/login.py",  # it runs only `hf`
            "catalogs/logins.py",  # it runs only Docker's credential helpers
            "engine/disk/quota.py",  # it runs only `quota`
            "engine/publish/git_ignores.py",  # it asks git only for two paths
        }:
            assert "subprocess" not in {name for _, name in imports}, path


def test_core_is_pure(modules: list[Module]) -> None:
    for path, _, nodes, imports in modules:
        if not is_pure(name_of(path)):
            continue
        for line, name in imports:
            where = f"{path.relative_to(REPOSITORY)}:{line} imports {name}"
            top = name.split(".")[0]
            assert not {name, top} & IMPURE, where
            assert top != "megalfs" or is_pure(name) or name.split(".")[1] in PURE_BASICS, where
            assert top in {"megalfs", "megalfs_ext"} | PURE_LIBRARIES | sys.stdlib_module_names, where
            assert top != "random" or is_only_random_class(nodes), where
        for node in nodes:
            assert not isinstance(node, ast.AsyncFunctionDef | ast.Await), f"{path}:{node.lineno} is async"
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                assert node.func.id not in {"open", "print", "input", "exec", "eval"}, f"{path}:{node.lineno}"


def is_only_random_class(nodes: list[ast.AST]) -> bool:
    """A pure layer may use only the class `Random` from `random`, and receives a seeded instance."""
    for node in nodes:
        if isinstance(node, ast.Import) and any(alias.name == "random" for alias in node.names):
            return False
        if isinstance(node, ast.ImportFrom) and node.module == "random":
            return [alias.name for alias in node.names] == ["Random"]
    return True


def test_only_ui_prints(modules: list[Module]) -> None:
    for path, _, nodes, _ in modules:
        if path == PACKAGE / "cli" / "ui.py":
            continue
        for node in nodes:
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                assert node.func.id != "print", f"{path.relative_to(REPOSITORY)}:{node.lineno} prints"
            if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Attribute):
                is_stream = node.value.attr in {"stdout", "stderr"} and node.attr == "write"
                assert not is_stream, (
                    f"{path.relative_to(REPOSITORY)}:{node.lineno} writes to a standard stream"
                )


PAUSE = re.compile(r"(\w+\.sleep|wait_at_most|\S*(stop|closed|cut|Event\(\))\.wait)\(")
# These loops catch an error and sleep, but repeat no request.
OWN_PAUSES = {
    "engine.net.tasks": "the helpers for periodic work",
    "engine.pull.blob.attempt": "saves a partial at a pace that follows the disk",
    "cli.seed": "watches a directory until ctrl-c",
    "cli.fleet": "draws the fleet until a deadline",
    "training.following": "waits for the next version, and renews a lease, in the server's threads",
}


def test_one_policy_repeats_requests(modules: list[Module]) -> None:
    """A loop that catches one of our errors and pauses uses `Retries` or `repeat`."""
    found = set()
    for path, _, nodes, _ in modules:
        for loop in (each for each in nodes if isinstance(each, ast.While | ast.For)):
            inner = list(ast.walk(loop))
            if not any(isinstance(each, ast.ExceptHandler | ast.With) for each in inner):
                continue
            calls = [ast.unparse(each) for each in inner if isinstance(each, ast.Call)]
            caught = [
                ast.unparse(each.type) for each in inner if isinstance(each, ast.ExceptHandler) and each.type
            ]
            caught += [each for each in calls if "suppress(" in each]
            catches = any(set(re.findall(r"\w+Error", each)) - set(dir(builtins)) for each in caught)
            pauses = any(map(PAUSE.match, calls))
            if catches and pauses and not any("retries." in each for each in calls):
                found.add(name_of(path))
    assert found == OWN_PAUSES.keys()


def test_few_files_take_the_whole_node(modules: list[Module]) -> None:
    """A function that uses two or three parts of the node takes those parts."""
    assert sum("PeerNode" in each.text for each in modules) <= 104


def test_no_unreadable_path_counts_as_absent(modules: list[Module]) -> None:
    """`Path`'s own tests and listings hide errors. Those of a directory's `entry` do not."""
    tests = ("exists", "is_dir", "is_file", "is_symlink")
    found = [
        f"{name_of(module.path)}:{node.lineno}"
        for module in modules
        for call in module.nodes
        if isinstance(call, ast.Call)
        and isinstance(node := call.func, ast.Attribute)
        and (node.attr in ("glob", "rglob") or (node.attr in tests and not call.args))
        and ast.unparse(node.value) not in ("entry", "on_disk")
    ]
    assert not found, "use on_disk"


def is_boolean(node: ast.expr) -> bool:
    """Judges by the syntax, and by the prefixes that questions have here."""
    match node:
        case ast.Compare() | ast.UnaryOp(op=ast.Not()):
            return True
        case ast.BoolOp(values=values):
            return any(map(is_boolean, values))
        case ast.Call(func=inner):
            return is_boolean(inner)
        case (
            ast.Name(id=name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=str(name)))
        ):
            return bool(
                re.match(r"_?(is|has|may|can|was|are)_|(bool|any|all|isinstance|(start|end)swith)$", name)
            )
    return False


def test_nothing_is_multiplied_by_a_boolean(modules: list[Module]) -> None:
    """Write `if`."""
    assert not [
        f"{path.relative_to(REPOSITORY)}:{node.lineno}"
        for path, _, nodes, _ in modules
        for node in nodes
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mult)
        if is_boolean(node.left) or is_boolean(node.right)
    ]


def test_each_package_names_the_file_to_read_first(modules: list[Module]) -> None:
    for path, _, (tree, *_), _ in modules:
        if path.name == "__init__.py":
            assert isinstance(tree, ast.Module)
            named = re.findall(r"`([\w/]+(?:\.py|/))`", ast.get_docstring(tree) or "")
            assert any((path.parent / name).exists() for name in named), path.relative_to(REPOSITORY)


def test_functions_are_short(modules: list[Module]) -> None:
    for path, _, nodes, _ in modules:
        name = path.relative_to(REPOSITORY)
        for node in nodes:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                lines = (node.end_lineno or node.lineno) - node.lineno + 1
                assert lines <= FUNCTION_LINES_MAX, f"{name}:{node.lineno} {node.name} has {lines} lines"


def test_every_module_has_a_docstring(modules: list[Module]) -> None:
    for path, text, (tree, *_), _ in modules:
        assert isinstance(tree, ast.Module)
        assert not text or ast.get_docstring(tree), (
            f"{path.relative_to(REPOSITORY)} opens without a docstring"
        )


TEXT_SUFFIXES = {".py", ".md", ".toml", ".c", ".h", ".pyi", ".cfg", ".sh", ""}
# Absolute paths of one machine, and the hosts of package registries: neither belongs in a file of ours.
# Put together here, so that this file names none of them itself.
FOREIGN = re.compile(
    "|".join(["/home/[a-z]+/", "/Users/[A-Za-z]+/", "/root/", r"py" r"pi\.org", r"python" r"hosted\.org"])
)


def tracked_texts() -> Iterator[Path]:
    for directory in ("megalfs", "megalfs_ext", "tests", "bench", "scripts", "configs", "docs"):
        for path in sorted((REPOSITORY / directory).rglob("*")):
            if path.is_file() and path.suffix in TEXT_SUFFIXES and "__pycache__" not in path.parts:
                yield path
    yield from (
        REPOSITORY / name for name in ("Makefile", "README.md", "CHANGELOG.md", "setup.py", "pyproject.toml")
    )


def test_no_file_names_a_machine() -> None:
    for path in tracked_texts():
        if path == Path(__file__) or not path.exists():
            continue
        found = FOREIGN.search(path.read_text(encoding="utf-8", errors="replace"))
        assert found is None, f"{path.relative_to(REPOSITORY)} says {found and found[0]!r}"


def test_comments_cite_only_existing_documents() -> None:
    """A document that is named must be in the repository, or be a URL."""
    for path in tracked_texts():
        if path.suffix in {".py", ".c", ".h", ".toml"}:
            lines = path.read_text(encoding="utf-8").splitlines()
            text = "\n".join(line for line in lines if ".md" in line)  # the pattern is slow
            for name in re.findall(r"(?<![\w/.{-])[a-z_-]+(?:/[\w-]+)*\.md\b", text):
                places = (REPOSITORY, REPOSITORY / "docs", path.parent)
                assert any((place / name).exists() for place in places), f"{path} cites {name}"


def test_tests_never_sleep() -> None:
    for path in sorted((REPOSITORY / "tests").rglob("*.py")):
        text = path.read_text(encoding="utf-8")
        if not re.search(r"\btime\b", text) or "sleep" not in text:
            continue
        for node in ast.walk(ast.parse(text)):
            if (
                isinstance(node, ast.Call)
                and isinstance(node.func, ast.Attribute)
                and node.func.attr == "sleep"
            ):
                owner = node.func.value
                is_time = isinstance(owner, ast.Name) and owner.id == "time"
                assert not is_time, f"{path.name}:{node.lineno} sleeps; poll with processes.wait_until"


# What the documents claim.


DOCUMENTS = [
    *sorted(REPOSITORY.glob("*.md")),
    *sorted((REPOSITORY / "docs").rglob("*.md")),
    *sorted((REPOSITORY / "bench").glob("*.md")),
    *sorted((REPOSITORY / "tests").glob("*.md")),
]
DESIGN = (REPOSITORY / "DESIGN.md").read_text(encoding="utf-8")


def test_link_targets_in_documents_exist() -> None:
    for document in DOCUMENTS:
        text = document.read_text(encoding="utf-8")
        for name, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", text):
            target = document.parent / name if name else document
            assert target.exists(), f"{document.name} links to {name}"
            assert not anchor or anchor in anchors_of(target), f"{document.name} links to {name}#{anchor}"


def anchors_of(document: Path) -> set[str]:
    headings = re.findall(r"^#+ (.+)", document.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def test_commands_in_documents_exist() -> None:
    makefile = (REPOSITORY / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z-]+):", makefile, re.MULTILINE))
    for document in [*DOCUMENTS, REPOSITORY / "Makefile"]:
        text = document.read_text(encoding="utf-8")
        for name in re.findall(r"`make ([a-z-]+)`|^make ([a-z-]+)  ", text, re.MULTILINE):
            assert "".join(name) in targets, f"{document.name} says make {''.join(name)}"
        for script in re.findall(r"\b((?:bench|scripts|tests)/[a-z_]+\.(?:py|sh))", text):
            assert (REPOSITORY / script).exists(), f"{document.name} runs {script}"


def test_the_tests_that_guard_each_kind_of_fault_exist() -> None:
    tests = REPOSITORY / "tests"
    text = (tests / "README.md").read_text(encoding="utf-8")
    source = ""
    for name, function in re.findall(r"`([a-z_/0-9]+/[a-z_0-9]+\.py)?(?:::(test_\w+))?`", text):
        if name:
            source = (tests / name).read_text(encoding="utf-8")
        assert f"def {function}" in source, f"tests/README.md names {name}::{function}"


def test_scripts_page_lists_every_exit_code() -> None:
    text = (REPOSITORY / "docs" / "scripts.md").read_text(encoding="utf-8")
    table = {
        int(code) for cell in re.findall(r"^\| ([\d, ]+) \|", text, re.MULTILINE) for code in cell.split(",")
    }
    source = (PACKAGE / "errors.py").read_text(encoding="utf-8")
    used = {int(code) for code in re.findall(r"exit_code = (\d+)", source)}
    assert used <= table, f"not in docs/scripts.md: {used - table}"


def test_design_lists_the_folders() -> None:
    """Section 1 of DESIGN.md: every package and every folder of the repository, with a line each."""
    listed, parents = set(), [""]
    for indent, name in re.findall(r"^    ( *)([a-z0-9_]+/) ", DESIGN.partition("## 2.")[0], re.MULTILINE):
        parents[len(indent) // 2 + 1 :] = [parents[len(indent) // 2] + name]
        listed.add(parents[-1])
    packages = {f"{path.parent.relative_to(REPOSITORY)}/" for path in PACKAGE.rglob("__init__.py")}
    made = {"build", "dist"}
    top = {
        f"{path.name}/"
        for path in REPOSITORY.iterdir()
        if path.is_dir() and path.name not in made and not re.match(r"[._]|.*\.egg-info$", path.name)
    }
    assert listed == packages | top


def test_files_named_in_design_exist() -> None:
    for name in re.findall(r"[a-z0-9_]+(?:/[a-z0-9_]+)*\.(?:py|md|c)\b", DESIGN):
        found = [base for base in (PACKAGE, REPOSITORY) if (base / name).exists()]
        assert found or any(REPOSITORY.glob(f"megalfs*/**/{name}")), f"DESIGN.md names {name}"


def test_design_lists_the_routes() -> None:
    """Section 4 of DESIGN.md: everything listed exists, and everything that exists is listed."""
    promised = set(re.findall(r"(/[^\s`,]*)[`,]", " ".join(re.findall(r"^\| `.*?\|", DESIGN, re.MULTILINE))))
    served = set()
    for path in MODULES:
        text = path.read_text(encoding="utf-8")
        served |= set(re.findall(r'web\.(?:get|post|put)\(\s*"(/[^"]+)"', text))
        served |= set(re.findall(r'^[A-Z]+_PATH = "(/v1/files)"', text, re.MULTILINE))
    plain = {re.sub(r"\{(\w+):[^}]*\}", r"{\1}", route) for route in served}
    public = {route for route in plain if not route.startswith("/v1/local/")}
    by_post = {"/{repo}.git/git-upload-pack", "/{repo}.git/git-receive-pack"}  # in the line of info/refs
    assert promised == public - by_post
